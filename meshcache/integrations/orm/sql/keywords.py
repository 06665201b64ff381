"""The words before a parenthesis that cannot be a function which writes a table."""

from __future__ import annotations

from typing import Final

_KEYWORDS: Final = """
    against all and any array as between by case check conflict cube distinct else
    escape except exists filter from group grouping having ilike in index intersect
    interval is join key lateral like limit match materialized not offset on only or
    over partition returning rollup row select set sets some then union using values
    when where
"""
_TYPES: Final = "bit char character decimal numeric time timestamp varchar varying"
_FUNCTIONS: Final = """
    abs age array_agg array_length avg bool_and bool_or cardinality cast ceil ceiling
    char_length coalesce concat concat_ws convert convert_tz count currval database date
    date_format date_part date_trunc datetime dense_rank exp extract first_value floor
    format found_rows gen_random_uuid generate_series get_lock greatest group_concat if
    ifnull instr json json_agg json_build_object json_contains json_extract json_object
    json_type json_unquote json_valid jsonb_agg jsonb_build_object jsonb_set julianday
    lag last_insert_id last_insert_rowid last_value lead least left length ln log lower
    lpad ltrim max md5 min mod nextval now ntile nullif plainto_tsquery position power
    rand random rank regexp_replace release_lock replace reverse right round row_count
    row_number rpad rtrim set_config setval setweight sign sqrt strftime string_agg
    strpos substr substring sum timezone to_char to_json to_jsonb to_tsquery to_tsvector
    trim ts_rank unnest upper version websearch_to_tsquery
"""
_WORDS: Final = frozenset(f"{_KEYWORDS} {_TYPES} {_FUNCTIONS}".split())
_PREFIXES: Final = "pg_", "current_", "django_"


def is_built_in(name: str) -> bool:
    """Return whether *name* is a keyword, or a common function of the databases."""
    return name in _WORDS or name.startswith(_PREFIXES)
