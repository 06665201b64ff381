"""The generator of the configuration reference page."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import fields
from inspect import cleandoc
from typing import Final

from meshcache.config.capacity import Capacity
from meshcache.config.config import PRESETS, Config, default
from meshcache.config.deprecated import Deprecated
from meshcache.config.gateways import Gateways
from meshcache.config.membership import Membership
from meshcache.config.protocol import Transport
from meshcache.config.setting import Setting

_ESSENTIALS: Final = (
    *("cluster", "max_bytes", "linger"),
    *("seeds", "secret", "bind", "advertise", "replicas", "observer", "outage_timeout"),
)

_INTRODUCTION: Final = """\
# Configuration

<!-- Made by `python -m meshcache.config > docs/reference/configuration.md`. -->

Each setting is a keyword of `meshcache.start()` and `meshcache.Node()`, and an
environment variable: `MESHCACHE_` and its name in capitals, as in
`MESHCACHE_MAX_BYTES=256MB`. The keyword wins over the variable, the variable over the
preset, the preset over the default. An invalid value or combination, or an unknown
keyword, raises `ConfigError`, and nothing is started.
"""
_SYNTAX: Final = """\
## Writing values

| kind | how to write it |
|---|---|
| size | bytes; decimal `64M`, `64MB`; binary `256Mi`, `1.5GiB` |
| duration | seconds, or with units: `500ms`, `2s`, `5min`, `1h30m`, `1d` |
| yes or no | `true`, `yes`, `on`, `1`, or `false`, `no`, `off`, `0` |
| address | `host:port`, `tcp://host:port`, `[fd00::7]:port` |
| seeds | addresses separated by commas or whitespace; the port defaults to 7946 |

Units, presets and host names ignore letter case. `256m` and `256mb` are 256,000,000
bytes, slightly less than in Docker. An IPv6 address without a port needs no brackets.

## Environment variables

- Surrounding whitespace and line endings are dropped. A blank variable counts as unset.
- A line of a variable or of `secret_file` that reads as a comment raises `ConfigError`.
  Any other `#` that might start a comment is kept, with a warning.
- Ambiguous text raises `ConfigError`: enclosing quotes, a trailing `# comment`, or
  spaces around the cluster name. To use such a value literally, pass it as a keyword.
- An unexpanded placeholder (`${NAME}`, `$(NAME)`, `{{ name }}`) raises `ConfigError`,
  in a keyword too.
- Variables that Kubernetes injects for a Service named `meshcache` or `meshcache-*` are
  ignored. Other unknown `MESHCACHE_*` variables are logged in one warning.

| further variable | effect |
|---|---|
| `MESHCACHE_PRESET` | names a preset, like the keyword `preset` |
| `MESHCACHE_DISABLE=yes` | turns meshcache off: no node starts, and every loader runs |
| `MESHCACHE_NATIVE=no` | uses pure Python instead of the compiled extension |
"""


def reference() -> str:
    """Return the whole page, in Markdown."""
    parts = [
        _INTRODUCTION,
        *_render_essentials(),
        _SYNTAX,
        *_render_presets(),
        *_render_advanced(),
    ]
    return "\n".join(parts)


def _render_table(names: Iterable[str]) -> Iterator[str]:
    yield "| setting | default | allowed | description |"
    yield "|---|---|---|---|"
    for name in names:
        setting = Setting.of(Config.__dataclass_fields__[name])
        text = f"{setting.meaning} {setting.choose}"
        yield f"| `{name}` | {default(name)} | {setting.bound} | {text} |"
    yield ""


def _render_essentials() -> Iterator[str]:
    yield "## Essential settings\n"
    yield "Most applications need only these ten. The first three apply to any"
    yield "deployment. The others are for several hosts,"
    yield "where the [preset](#presets) `lan` sets `bind` for you.\n"
    yield from _render_table(_ESSENTIALS)


def _render_advanced() -> Iterator[str]:
    yield "## Advanced settings\n"
    yield "Most applications keep these defaults.\n"
    listed = set(_ESSENTIALS)
    sections = {}
    for section in (Membership, Capacity, Transport, Gateways, Deprecated, Config):
        sections[section] = [f for f in fields(section) if f.name not in listed]
        listed.update(f.name for f in fields(section))
    for section in (Config, Capacity, Membership, Transport, Gateways, Deprecated):
        title, _, rest = cleandoc(section.__doc__ or "").partition(".\n\n")
        yield f"### {title}\n"
        if rest and section is not Config:
            yield f"{rest}\n"
        yield from _render_table(spec.name for spec in sections[section])


def _render_presets() -> Iterator[str]:
    yield "## Presets\n"
    yield "A preset is a named set of values. `host`, the default, is for the processes"
    yield "of one host; `lan` is for many hosts, and needs a `secret`.\n"
    yield "| preset | values |"
    yield "|---|---|"
    for name, values in PRESETS.items():
        shown = ", ".join(f"`{key}={value!r}`" for key, value in values.items())
        yield f"| `{name}` | {shown or 'the defaults'} |"
    yield ""
