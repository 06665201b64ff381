"""Run the demo, and print its last screen and its checks as the README's picture.

python tests/demos/picture.py > docs/images/demo.svg
"""

from __future__ import annotations

import os
import re
import subprocess
import sys

from rich.console import Console
from rich.text import Text

WIDTH, HEIGHT = 88, 30
ERASE_LINE = "\x1b[2K"


def main():
    terminal = {"COLUMNS": str(WIDTH), "LINES": str(HEIGHT), "TERM": "xterm-256color"}
    printed = subprocess.check_output(
        [sys.executable, "-m", "meshcache", "demo"],
        env=os.environ | terminal | {"FORCE_COLOR": "1", "COLORTERM": "truecolor"},
        text=True,
    )
    console = Console(stderr=True, record=True, width=WIDTH)
    console.print(Text.from_ansi(printed.rpartition(ERASE_LINE)[2].rstrip()))
    picture = console.export_svg(title="meshcache demo")
    print(re.sub(r"@font-face \{.*?\}", "", picture, flags=re.DOTALL))  # No downloads.


if __name__ == "__main__":
    main()
