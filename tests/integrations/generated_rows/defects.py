"""Faults to plant, one for each rule. Each replaces a piece of a module's source."""

from __future__ import annotations

import sys
from importlib.machinery import PathFinder, SourceFileLoader

DEFECTS = {
    "no tags of rows": ("narrowing.queries", "if pattern.shows_rows and", "if 0 and"),
    "no tags of single keys": ("narrowing.queries", "len(values) > 1", "False"),
    "no absent rows": ("narrowing.queries", "yield ABSENT", "pass"),
    "no entering rows": ("narrowing.writes", "and may_enter", "and False"),
    "no leaving rows": (
        "narrowing.writes",
        "from _name_old_row(pattern, old)",
        "from ()",
    ),
    "no defaults": ("narrowing.writes", "key.column, UNKNOWN", "key.column"),
    "no replaced parents": ("narrowing.writes", "and not any(", "and None != ("),
    "no offsets": ("narrowing.plans", "scope.select.has_offset or", ""),
    "no active outer joins": ("narrowing.plans", "and not is_passive)", "and False)"),
    "no active subqueries": (
        "narrowing.plans",
        "result, with_shown if is_passive else scope.known",
        "result, with_shown",
    ),
    "no order": ("narrowing.listings", "if select.has_limit else", "if 0 else"),
    "no labels": ("narrowing.listings", "found.add(position)", "pass"),
    "no positions": ("narrowing.listings", "found.update(named or positions)", "pass"),
    "no windows": ("narrowing.listings", "not _list_calls(items) and", ""),
    "no stars": ("narrowing.scopes", "elif owner or name ==", "elif name =="),
    "no generated columns": ("narrowing.layouts", 'each.kind != "derived"', "True"),
    "no triggers": ("narrowing.layouts", 'each.kind == "opaque"', "False"),
    "every join has a foreign key": ("narrowing.scopes", "in targets:", "!= 0:"),
    "outer joins filter": ("narrowing.scopes", "or not source.is_optional", "or 1"),
    "no collations of joins": ("narrowing.scopes", "if is_alike else", "if 1 else"),
    "no numbers as text": ("narrowing.values", "str(int(text)) if", "text if"),
    "no alternatives": ("sql.conditions", "if all(found) else [{}]", "[:1]"),
    "no cases": ("sql.conditions", '= "case", ', "= "),
    "no ranges": ("sql.conditions", "if not is_upper_bound and", "if"),
    "no upserts": ("sql.edits", 'conflict[-2:] == ["do", "nothing"]', "True"),
    "old values stay": ("sql.edits", "old | new", "new | old"),
    "only the last statement": ("narrowing.writes", "in writes:", "in writes[-1:]:"),
}


def plant(name):
    """Have the module with this fault be changed when it is imported."""
    module, old, new = DEFECTS[name]
    module = f"meshcache.integrations.orm.{module}"
    assert module not in sys.modules

    class Loader(SourceFileLoader):
        def get_code(self, fullname):
            source = self.get_source(fullname)
            assert 1 == source.count(old), f"{old!r} is no longer in {module}"
            return compile(source.replace(old, new), self.path, "exec")

    class Finder:
        @staticmethod
        def find_spec(fullname, path, _=None):
            spec = PathFinder.find_spec(fullname, path) if fullname == module else None
            if spec is not None:
                spec.loader = Loader(fullname, spec.origin)
            return spec

    sys.meta_path.insert(0, Finder)
