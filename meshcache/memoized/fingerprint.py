"""The fingerprint of a function: a hash of the code and constants that it uses.

Cached results outlive the process that computed them, so they are shared only between
functions with the same fingerprint. The walk starts at the loaded function and follows
its global names through the project. Each dependency counts in the most exact form that
is the same in every process:

1. A function counts by its bytecode, a class by its members, plain data by its value.
2. Any other object, and state that the visited code modifies, counts by the source
   statements that define it, which are followed in turn.
3. Where a name cannot be followed, the whole module or package counts.
4. If a source file is needed and has changed since its import, the fingerprint is
   random, so the process shares no results.

Counting too much costs loads. It never loses an invalidation, which removes a key's
results for all fingerprints. See docs/explanation/memoize.md for the limits.
"""

from __future__ import annotations

import logging
import os
import re
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from enum import Enum
from functools import cached_property, partial
from itertools import islice
from pathlib import Path
from types import BuiltinFunctionType, FunctionType, MappingProxyType, ModuleType
from typing import Any, Final, get_args

from xxhash import xxh3_64

from meshcache.codec.retry import is_reproducible
from meshcache.codec.types import NATIVE_TYPES
from meshcache.memoized import inspection, sources
from meshcache.memoized.bytecode import CodeSummary, Reference, Step, summarize_code
from meshcache.memoized.definitions import Module, Namespace, Statement
from meshcache.memoized.inspection import UNKNOWN, has_base, has_type

__all__ = ["compute_fingerprint"]

MAX_DEFINITIONS: Final = 2000
"""Functions and classes to follow before the whole package counts instead."""
MAX_ITEMS: Final = 20_000
MAX_DEPTH: Final = 12
"""A larger or deeper constant also counts by the statements that define it."""
MAX_FILES: Final = 10_000
"""Source files to read before the fingerprint becomes random."""

_HOST_VARIABLES: Final = {"HOSTNAME", "POD_NAME", "POD_IP", "DYNO"}
_PER_PROCESS: Final = _HOST_VARIABLES | {
    *("getpid", "gethostname", "getfqdn", "uname", "current_process", "mkdtemp"),
    *("uuid1", "uuid4", "urandom", "random", "token_hex", "token_urlsafe"),
}
"""Functions and variables whose values differ per worker, and so are not hashed."""
_CLOCKS: Final = {"time", "time_ns", "monotonic", "perf_counter", "now", "utcnow"}
_ARGUMENT_PARSERS: Final = {"parse_args", "parse_known_args", "docopt"}
_DYNAMIC_GLOBALS: Final = {"globals", "eval", "exec"}
_DYNAMIC_IMPORTS: Final = {
    "import_module",
    "__import__",
    "import_string",
    "__subclasses__",
}
_VARIABLE_PREFIX: Final = re.compile(r"[A-Z][A-Z0-9_]*_")
"""Text such as "SHOP_", from which code builds the names of environment variables."""
_MODULE_ATTRIBUTES: Final = {"__name__", "__file__", "__annotations__"}
"""Globals that differ between a script and the same file when it is imported."""
_SEQUENCES: Final = tuple, list, set, frozenset

_log = logging.getLogger("meshcache.fingerprint")


def compute_fingerprint(
    callables: list[object], inner: object, file: Path | None
) -> bytes:
    """Return 8 bytes that identify the code and constants of a loaded function.

    Args:
        callables: the function with its other decorators, and the options `key=` and
            `tags=`.
        inner: the function or class inside those decorators.
        file: the source file of *inner*; None at a prompt.
    """

    def walk() -> bytes:
        return _Walk(inner, file).run(callables)

    try:
        return walk()
    except Exception as error:  # No object of the application's may break the call.
        if not is_reproducible(error, walk):
            raise
        _log.warning(
            "this process does not share the results of %s with other processes, "
            "because its code cannot be identified: %s",
            getattr(inner, "__qualname__", "a memoized function"),
            error,
        )
        return os.urandom(8)


class _Walk:
    """Hashes a function's dependencies, in an order that is the same in any process."""

    def __init__(self, inner: Any, file: Path | None) -> None:
        self._inner = inner
        self._file = file
        home = (
            sources.locate_module(file)
            if file
            else sources.ModuleLocation(Path.cwd(), "")
        )
        self._root = str(home.root)
        self._package = home.root / home.module.partition(".")[0]
        self._hash = xxh3_64()
        # Code is visited before data, to learn which names are mutable state.
        self._code_queue: deque[Callable[[], None]] = deque()
        self._data_queue: deque[Callable[[], object]] = deque()
        self._writes: set[str] = set()
        self._numbers: dict[int, tuple[int, object]] = {}
        self._modules: dict[int, Module] = {}
        self._seen: set[object] = set()
        self._files: set[Path] = set()
        self._items_left = MAX_ITEMS
        self._is_exact = True

    def run(self, callables: list[object]) -> bytes:
        """Return the fingerprint of *callables*."""
        self._add_callables([self._inner, *callables])
        self._add_argument_types()
        while queue := self._code_queue or self._data_queue:
            queue.popleft()()
        if len(self._numbers) > MAX_DEFINITIONS and self._file:
            self._add_package(self._file)
        return self._hash.digest()

    def _record(self, label: str, text: str) -> None:
        self._hash.update(f"{label}\0{text}\0".encode(errors="surrogatepass"))
        _log.debug("%s depends on %s", self._inner.__qualname__, label)

    def _is_new(self, *key: object) -> bool:
        is_new = key not in self._seen
        self._seen.add(key)
        return is_new

    def _module(self, namespace: Namespace) -> Module:
        return self._modules.setdefault(id(namespace), Module(namespace))

    def _module_of(self, value: Any) -> Module:
        if type(value) is FunctionType:
            return self._module(value.__globals__)
        return self._module(getattr(sys.modules.get(value.__module__), "__dict__", {}))

    def _is_project_file(self, file: str) -> bool:
        own = f"{self._package}{os.sep}", f"{self._package}.py"
        return not sources.is_library_file(file) or file.startswith(own)

    def _is_project(self, module: Module) -> bool:
        if module.file:
            return self._is_project_file(module.file)
        package = module.name.partition(".")[0]
        return bool(package) and package not in sys.stdlib_module_names

    # --- loaded code -------------------------------------------------------------

    def _describe_definition(self, value: Any) -> str:
        """Queue a function or class for a visit, and return a label for it."""
        if value is not self._inner and not self._is_project(self._module_of(value)):
            return (
                ""
                if inspection.find_wrapped(value)
                else inspection.name_library_object(value)
            )
        if id(value) not in self._numbers:
            self._numbers[id(value)] = len(self._numbers), value
            visit = self._add_class if has_type(value, type) else self._add_function
            if len(self._numbers) <= MAX_DEFINITIONS:
                self._code_queue.append(partial(visit, value))
        return f"#{self._numbers[id(value)][0]}"

    def _add_function(self, function: Any) -> None:
        code, module = function.__code__, self._module_of(function)
        summary = summarize_code(code)
        self._writes |= summary.writes
        self._add_code(f"{code.co_qualname}()", summary, module)
        # A library's decorator hides its arguments, so its text counts.
        decorators = module.definitions.decorators.get(code.co_qualname.split(".")[0])
        self._record("decorators", repr(decorators or []))
        defaults = (
            *(function.__defaults__ or ()),
            *(function.__kwdefaults__ or {}).values(),
        )
        values: list[tuple[str, Any]] = [("default", value) for value in defaults]
        for name, cell in zip(
            code.co_freevars, function.__closure__ or (), strict=True
        ):
            with suppress(ValueError):  # The variable has no value yet.
                values.append((name, cell.cell_contents))
        for name, value in values:
            # A memoized closure needs name=, which declares that its copies share.
            if function is self._inner and name != "default":
                self._add_callables([value])
            else:
                self._data_queue.append(partial(self._add_value, name, value))
        for name, value in sorted(vars(function).items()):
            if not name.startswith("_") and inspection.describe_scalar(value):
                self._data_queue.append(partial(self._add_value, name, value))

    def _add_class(self, cls: type) -> None:
        module, owner = self._module_of(cls), cls.__qualname__.partition(".")[0]
        self._add_value(f"class {cls.__qualname__}", cls.__bases__)
        self._add_callables([type(cls)])
        self._add_variables(inspection.find_settings_variables(cls))
        members = dict(sorted(vars(cls).items()))
        members.pop("__annotate_func__", None)  # Python 3.14: it holds line numbers.
        self._add_callables(filter(inspection.is_code, members.values()))

        def add_attributes() -> None:
            # A metaclass, such as an ORM's, moves the fields out of the class.
            is_exact = type(cls) is type and "__dataclass_fields__" not in members
            per_process = self._is_per_process(module, owner, set())
            for name, value in members.items():
                is_special = name.startswith("_") and name.endswith("_")
                if is_special or inspection.is_code(value):
                    continue
                if per_process or hasattr(type(value), "__get__"):
                    is_exact = False
                else:
                    is_exact &= self._add_value(name, value)
            if not is_exact:
                self._add_definition(module, owner)

        self._data_queue.append(add_attributes)

    def _add_argument_types(self) -> None:
        """Hash a method's class and the annotated classes, with their subclasses."""
        namespace = self._module_of(self._inner).namespace
        owner, *path = self._inner.__qualname__.split(".")
        hints = [namespace.get(owner)] if path else []
        hints += inspection.read_annotations(self._inner).values()
        for hint in hints:
            if type(hint) is str and self._is_new("annotation", hint):
                for dotted in re.findall(r"\w[\w.]*", hint):
                    name, *steps = dotted.split(".")
                    reference = Reference(name, tuple(steps))
                    module, reference = self._resolve(
                        self._module(namespace), reference
                    )
                    hints.append(module.namespace.get(reference.name))
            elif not has_type(hint, type):
                hints += get_args(hint) or filter(
                    None, [getattr(hint, "__forward_arg__", "")]
                )
            elif self._is_project(self._module_of(hint)):
                self._add_callables([hint])
                subclasses: list[type] = type.__subclasses__(hint)  # type: ignore[arg-type]
                hints += sorted(subclasses, key=lambda cls: cls.__qualname__)

    def _add_code(self, label: str, summary: CodeSummary, module: Module) -> None:
        self._record(label, summary.digest)
        self._add_inputs(summary)
        for reference in summary.references:
            self._add_reference(module, reference, summary.strings)
        file = Path(module.file or "prompt").absolute()
        # These modules may not be loaded yet, so they count by source in any process.
        for statement in summary.imports:
            self._add_files(sources.find_imported_files(statement, file))
            if statement.module == "django.conf" and "django.conf" in sys.modules:
                conf = self._module(vars(sys.modules["django.conf"]))
                names = summary.names | summary.strings
                self._add_reference(conf, Reference("settings"), names)
        if summary.names & _DYNAMIC_IMPORTS or {"sys", "modules"} <= summary.names:
            self._add_package(file)

    def _add_inputs(self, summary: CodeSummary) -> None:
        self._add_variables(summary.strings)
        imports_sys = any(statement.module == "sys" for statement in summary.imports)
        if (
            summary.names & _ARGUMENT_PARSERS
            or (imports_sys and "argv" in summary.names)
            or ("command" in summary.names and "click" in summary.names)
        ):
            self._record("the command line", repr(sys.argv[1:]))

    def _add_variables(self, names: Iterable[str]) -> None:
        """Hash the environment variables that *names* gives by name or by prefix."""
        wanted = set(names)
        if prefixes := tuple(filter(_VARIABLE_PREFIX.fullmatch, wanted)):
            wanted.update(key for key in self._environment if key.startswith(prefixes))
        for name in sorted(self._environment.keys() & wanted):
            self._add_value(f"${name}", self._environment.pop(name, None))

    @cached_property
    def _environment(self) -> dict[str, str]:
        """The environment variables that have not been counted yet."""
        skipped = _HOST_VARIABLES | {"_"}  # The shell sets "_" to the program's path.
        return {k: v for k, v in os.environ.items() if k not in skipped}

    # --- global names ------------------------------------------------------------

    def _resolve(
        self, module: Module, reference: Reference
    ) -> tuple[Module, Reference]:
        """Follow `package.module.name` to the module that has the name."""
        name, steps = reference
        while steps and isinstance(steps[0], str):
            value = module.namespace.get(name)
            if not has_type(value, ModuleType):
                break
            inner = self._module(object.__getattribute__(value, "__dict__"))
            is_input = steps[0] in {"argv", "conf", "settings"}
            if not is_input and not self._is_project(inner):
                break
            module, name, steps = inner, steps[0], steps[1:]
        return module, Reference(name, steps)

    def _add_reference(
        self, module: Module, reference: Reference, strings: Iterable[str] = ()
    ) -> None:
        module, (name, steps) = self._resolve(module, reference)
        value = module.namespace.get(name, UNKNOWN)
        if type(value).__module__ == "django.conf":
            for setting in steps[:1] or sorted(strings):
                if isinstance(setting, str) and setting.isupper():
                    current = inspection.read_django_setting(value, setting)
                    self._add_value(f"settings.{setting}", current)
        elif name in _MODULE_ATTRIBUTES or not self._is_new(module, name, steps):
            return
        elif value is UNKNOWN:
            self._add_missing(module, name)
        elif inspection.is_code(value) and not steps:
            self._add_global(module, name, steps, value)
        else:
            visit = partial(self._add_global, module, name, steps, value)
            self._data_queue.append(visit)

    def _add_missing(self, module: Module, name: str) -> None:
        """Hash a builtin, or a name that the module has not defined yet."""
        if name in _DYNAMIC_GLOBALS or "__getattr__" in module.namespace:
            self._add_module(module)
        else:
            self._add_definition(module, name)

    def _add_global(
        self, module: Module, name: str, steps: tuple[Step, ...], value: Any
    ) -> None:
        if has_type(value, logging.Logger) or inspection.is_cache_object(value):
            return
        statements = [each for _, each in self._find_statements(module, name, set())]
        if any(statement.ignored for statement in statements):
            return
        if type(value) is dict:  # Its items count without their order.
            self._record(name, repr([statement.text for statement in statements]))
        path = [name]
        for step in steps:
            if (inner := self._read_step(value, step)) is UNKNOWN:
                break
            value = inner
            path.append(step if isinstance(step, str) else repr(step.key))
        is_state = not self._writes.isdisjoint(path)
        if is_state or self._is_per_process(module, name, set()):
            self._add_callables([value])
        elif self._add_value(".".join(path), value):
            return
        self._add_definition(module, name)

    def _read_step(self, value: Any, step: Step) -> Any:
        if isinstance(step, str):
            cls = value if has_type(value, type) else type(value)
            # The attributes of other library objects are their internal state.
            is_readable = (
                step == "config"
                or self._is_project(self._module_of(cls))
                or inspection.read_fields(value) is not None
            )
            if is_readable and not has_base(cls, "_local", "Enum"):
                return inspection.read_attribute(value, step)
        elif type(value) in {dict, list, tuple}:
            with suppress(LookupError, TypeError):
                return value[step.key]
        return UNKNOWN

    # --- values ------------------------------------------------------------------

    def _add_value(self, name: str, value: object) -> bool:
        """Hash a constant; return whether its value identifies it completely."""
        if name in self._writes:
            self._add_callables([value])
            return False
        self._is_exact, self._items_left = True, MAX_ITEMS
        self._record(name, self._describe(value, 0))
        return self._is_exact

    def _add_callables(self, values: Iterable[Any]) -> None:
        """Hash the functions and classes in *values*, and ignore other data."""
        pending = list(values)
        for value in islice(pending, MAX_DEFINITIONS):
            if has_type(value, FunctionType, type):
                self._record("a callable", self._describe_definition(value))
            if type(value) in {dict, list, tuple}:
                items = value.values() if type(value) is dict else value
                pending += islice(items, max(0, MAX_DEFINITIONS - len(pending)))
            elif has_type(value, ModuleType):
                self._add_value("a module", value)
            elif type(value) not in NATIVE_TYPES:
                pending += inspection.find_wrapped(value)

    def _describe(self, value: Any, depth: int) -> str:
        self._items_left -= 1
        if (text := inspection.describe_scalar(value)) is not None:
            if type(value) is str and (
                value in self._environment or _VARIABLE_PREFIX.fullmatch(value)
            ):
                self._data_queue.append(partial(self._add_variables, [value]))
            return text.replace(self._root, "<root>")
        if depth > MAX_DEPTH or self._items_left < 0:
            self._is_exact = False
            return "..."
        if has_type(value, ModuleType):
            module = self._module(object.__getattribute__(value, "__dict__"))
            self._code_queue.append(partial(self._add_module, module))
            return f"{module.name} {inspection.read_version(module.name)}"
        if has_type(value, FunctionType, type):
            label = self._describe_definition(value)
            # A library may have made the function from arguments that it hides.
            self._is_exact &= "<locals>" not in label
            parts = [
                self._describe(v, depth + 1) for v in inspection.find_wrapped(value)
            ]
        else:
            label = self._describe_definition(type(value))
            parts = self._describe_content(value, depth + 1)
        return f"{label}({','.join(parts)})"

    def _describe_content(self, value: Any, depth: int) -> list[str]:
        describe = partial(self._describe, depth=depth)
        if value is sys.argv:
            value = value[1:]
        elif type(value) is MappingProxyType:
            value = dict(value)
        elif has_type(value, Enum):
            value = [value._name_, value._value_]
        elif (fields := inspection.read_fields(value)) is not None:
            value = {k: v for k, v in fields.items() if k not in self._writes}
            self._is_exact &= len(value) == len(fields)
        self._is_exact &= type(value) in {dict, *_SEQUENCES} or inspection.is_code(
            value
        )
        base: Any = next((b for b in (dict, *_SEQUENCES) if has_type(value, b)), None)
        if base is not None and base.__len__(value) > self._items_left:
            self._is_exact = False
            return []
        if base is dict:
            keys = sorted(dict.keys(value), key=inspection.make_sort_key)
            return [f"{describe(k)}:{describe(dict.get(value, k))}" for k in keys]
        if base in {set, frozenset}:
            return sorted(
                map(
                    describe, sorted(base.__iter__(value), key=inspection.make_sort_key)
                )
            )
        if base is not None:
            return list(map(describe, list(base.__iter__(value))))
        return self._describe_object(value, depth)

    def _describe_object(self, value: Any, depth: int) -> list[str]:
        if type(value) is BuiltinFunctionType:
            return [value.__qualname__]
        if self._is_project(self._module_of(type(value))):
            attributes = inspection.read_attributes(value).values()
            self._data_queue.append(partial(self._add_callables, attributes))
        return [self._describe(each, depth) for each in inspection.find_wrapped(value)]

    # --- source ------------------------------------------------------------------

    def _find_defining_modules(
        self, module: Module, name: str, seen: set[object]
    ) -> Iterator[tuple[Module, str]]:
        """Yield a global's module and name, and those that it was imported from."""
        if (module, name) not in seen and self._is_project(module):
            seen.add((module, name))
            yield module, name
            for namespace, original in module.find_origins(name):
                yield from self._find_defining_modules(
                    self._module(namespace), original, seen
                )

    def _find_statements(
        self, module: Module, name: str, seen: set[object]
    ) -> Iterator[tuple[Module, Statement]]:
        for home, original in self._find_defining_modules(module, name, seen):
            for statement in home.definitions.statements.get(original, ()):
                yield home, statement

    def _is_per_process(self, module: Module, name: str, seen: set[object]) -> bool:
        """Return whether a global is made from the process id, the clock or similar."""
        for home, statement in self._find_statements(module, name, seen):
            summary = statement.summary
            if summary.names & _CLOCKS or _reads_process_identity(summary):
                return True
            for used, _ in summary.references:
                value = home.namespace.get(used)
                if type(value) is FunctionType:
                    if _reads_process_identity(summarize_code(value.__code__)):
                        return True
                elif not inspection.is_code(value) and self._is_per_process(
                    home, used, seen
                ):
                    return True
        return False

    def _add_definition(self, module: Module, name: str) -> None:
        """Hash the statements that define a global."""
        label = f"the definition of {name}"
        for home, original in self._find_defining_modules(module, name, self._seen):
            value = home.namespace.get(original, UNKNOWN)
            statements = home.definitions.statements.get(original, ())
            if statements or value is not UNKNOWN:
                _check_unchanged(home.file, home.name)
            for statement in statements:
                visit = partial(self._add_code, label, statement.summary, home)
                self._code_queue.append(visit)
            is_visited = id(value) in self._numbers or inspection.find_wrapped(value)
            if original in home.definitions.decorators and not is_visited:
                self._add_files([Path(home.file)])  # A decorator hides the function.

    def _add_module(self, module: Module) -> None:
        """Hash every global of a module that is accessed by computed names."""
        if not self._is_project(module) or not self._is_new(module):
            return
        folders = module.namespace.get("__path__", ())
        for folder in folders:
            self._add_files(sources.list_package_files(Path(folder)))
        for name, value in sorted(module.namespace.items()):
            is_submodule = folders and has_type(value, ModuleType)
            if not is_submodule and (name == "__getattr__" or name[:2] != "__"):
                self._add_reference(module, Reference(name))

    def _add_package(self, file: Path) -> None:
        """Hash the top-level package of *file*, or its folder if it is in none."""
        root, module = sources.locate_module(file)
        package = root / module.partition(".")[0]
        folder = package if package.is_dir() else root
        if file.is_file() and self._is_new(folder):
            self._add_files(sources.list_package_files(folder))

    def _add_files(self, files: Iterable[Path]) -> None:
        """Hash whole source files, and the project files that they import."""
        pending = list(islice(files, MAX_FILES + 1))
        for file in pending:
            if file in self._files or not self._is_project_file(str(file)):
                continue
            self._files.add(file)
            if len(self._files) > MAX_FILES:
                raise ValueError(
                    f"the function uses more than {MAX_FILES} source files"
                )
            summary, imported = sources.summarize_file(file)
            if str(file) in self._loaded_files:
                _check_unchanged(str(file), self._loaded_files[str(file)])
            self._record(f"the file {file.name}", summary.digest)
            self._add_inputs(summary)
            pending += imported

    @cached_property
    def _loaded_files(self) -> dict[str, str]:
        return {
            inspection.read_attribute(module, "__file__"): name
            for name, module in list(sys.modules.items())
        }


def _check_unchanged(file: str, module: str) -> None:
    if file and sources.changed_since_import(file, module):  # Generated code has none.
        raise ValueError(f"{file} changed after it was imported; restart the process")


def _reads_process_identity(summary: CodeSummary) -> bool:
    named = summary.names & _PER_PROCESS or summary.strings & _HOST_VARIABLES
    return bool(named) or Reference("id") in summary.references
