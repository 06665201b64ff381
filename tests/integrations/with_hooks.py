"""Run a module as `python -m` does, in a process that uses `depends_on`.

python with_hooks.py ORM MODULE [ARGUMENT...]
"""

from __future__ import annotations

import runpy
import sys
from importlib import import_module
from pathlib import Path
from uuid import uuid4


def main() -> None:
    orm, module = sys.argv[1:3]
    sys.argv[:3], sys.path[0] = [module], str(Path.cwd())
    import meshcache

    meshcache.start(cluster=f"hooks-{uuid4().hex[:12]}", linger=0)
    depends_on = import_module(f"meshcache.integrations.{orm}").depends_on
    function = depends_on()(meshcache.memoize(name="any")(lambda: 1))
    assert function() == 1
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
