"""The names that differ between the versions of Litestar that are supported."""

from __future__ import annotations

from litestar import params

try:
    from litestar.plugins.jinja import JinjaTemplateEngine
except ImportError:
    from litestar.contrib.jinja import JinjaTemplateEngine

__all__ = ["JinjaTemplateEngine", "declare_cookie", "declare_header"]


def declare_header(name):
    if hasattr(params, "HeaderParameter"):
        return params.HeaderParameter(name=name)
    return params.Parameter(header=name)


def declare_cookie(name):
    if hasattr(params, "CookieParameter"):
        return params.CookieParameter(name=name)
    return params.Parameter(cookie=name)
