"""Refuse options that can only be mistakes, and report those that have no effect."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from meshcache.config.notices import log_notice
from meshcache.errors import ConfigError
from meshcache.hashing import split_region
from meshcache.memoized.arguments import signature_of
from meshcache.model import UNSET
from meshcache.operations.options import Settings
from meshcache.operations.region import Region
from meshcache.redaction import describe_callable
from meshcache.runtime.runtime import Runtime

_PLACEHOLDER: Final = re.compile(r"\{([^\W\d]\w*)(?:[.:!\[][^{}]*)?\}")
"""A field of a format string, such as `{id}`, `{user.id}` or `{name:lower}`."""

_TEMPLATE_ADVICE: Final = (
    'meshcache fills in no templates; write tags=lambda id: [f"user:{id}"] with the '
    "function's parameters"
)
SOFT_TIMEOUT_ADVICE: Final = (
    "soft_timeout has no effect without stale_if_error, which keeps the value to "
    "serve instead; set that too"
)


def check_bare_number(cache: Region, number: int, options: Mapping[str, Any]) -> None:
    """Refuse `cache.memoize(10)`, unless it is the stand-in for `lru_cache`."""
    if cache.name != "memoize" and "ttl" not in options:
        raise ConfigError(
            f"memoize({number}) could mean seconds, as in Flask-Caching, or a maxsize, "
            f"as in lru_cache; write memoize(ttl={number}), or leave the number out"
        )


def check_tags(function: Callable[..., Any], settings: Settings) -> None:
    """Refuse a tag with the placeholder of a parameter, which nothing invalidates."""
    for tag in _list_templates(settings):
        if signature_of(function).parameters.keys() & _PLACEHOLDER.findall(tag):
            raise ConfigError(
                f"{describe_callable(function)}: the tag {tag!r:.80} names a "
                f"parameter, but {_TEMPLATE_ADVICE}"
            )


def report_unused_options(
    function: Callable[..., Any],
    cache: Region,
    settings: Settings,
    options: Mapping[str, Any],
    size: int | None = None,
) -> None:
    """Log which *options* do nothing for *function*. *size* was given by position."""
    problems = [
        f"the tag {tag!r:.80} is used as it is, because {_TEMPLATE_ADVICE}"
        for tag in _list_templates(settings)[:1]
    ]
    problems += _list_unpaired(cache, settings, options)
    if size is not None and size > 0 and "ttl" not in options:
        problems.append(
            f"the number in memoize({size}) is a maxsize, as for lru_cache, and has no "
            f"effect; for a TTL, write memoize(ttl={size})"
        )
    elif (options.get("maxsize") or 0) > 0:
        log_notice(  # Once for all the functions that came from `lru_cache`.
            "the maxsize of memoize has no effect, because the setting max_bytes "
            "bounds the cache; remove it"
        )
    for problem in problems:
        log_notice(f"{describe_callable(function)}: {problem}")


def _list_templates(settings: Settings) -> list[str]:
    tags = () if callable(settings.tags) else settings.tags
    listed = [tags] if isinstance(tags, str) else tags
    return [tag for tag in listed if _PLACEHOLDER.search(tag)]


def _list_unpaired(
    cache: Region, settings: Settings, options: Mapping[str, Any]
) -> Iterator[str]:
    """Yield the options that depend on another one, or that another one disables."""
    policy, freshness = settings.policy, settings.freshness
    if policy.errors and "error_ttl" not in options:
        yield "errors has no effect without error_ttl; set the seconds to cache them"
    if policy.error_ttl != 0 and "errors" not in options:
        yield "error_ttl has no effect without errors; name the exceptions to cache"
    is_turned_off = "stale_if_error" in options
    if freshness.soft_timeout and not freshness.stale_if_error and not is_turned_off:
        yield SOFT_TIMEOUT_ADVICE
    if settings.fill == "owner" and settings.ignore:
        yield (
            'fill="owner" has no effect with ignore, because another host would lack '
            "those arguments; remove one of the two"
        )
    ttl = cache.ttl if policy.ttl is UNSET else policy.ttl
    if ttl is None and policy.none_ttl in (None, UNSET):
        for name in ("stale", "stale_if_error", "early"):
            if name in options and getattr(freshness, name):
                yield f"{name} has no effect on results that never expire; set a ttl"


def watch_near_ttl(region: Region) -> None:
    """Have the region's `near_ttl` compared with the node's, once that runs."""
    if region.near_ttl:
        region.check = check_near_ttl


def check_near_ttl(region: Region, runtime: Runtime) -> None:
    """Log a `near_ttl` that the node's setting cuts short."""
    limit = runtime.config.near_ttl
    if region.near_ttl is not None and region.near_ttl > limit > 0:
        log_notice(
            f"cache {split_region(region.name)[0]!r}: near_ttl={region.near_ttl:g} "
            f"has no effect beyond the node's {limit:g} s; raise the setting near_ttl "
            "(MESHCACHE_NEAR_TTL) too"
        )
