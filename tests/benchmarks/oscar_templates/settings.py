"""The fragments are cached with `SHOP_CACHE=meshcache`, and not with `none`."""

from oscar_shop.settings import *  # noqa: F403
from oscar_shop.settings import LOCAL, SHOP_CACHE, TEMPLATES

ROOT_URLCONF = "oscar_templates.urls"
TEMPLATES = TEMPLATES[:1]
TEMPLATES[0]["OPTIONS"] |= {
    "loaders": [
        ("django.template.loaders.cached.Loader", ["oscar_templates.tags.Loader"])
    ],
    "libraries": {},
    "builtins": ["django.templatetags.cache", "oscar_templates.tags"],
}

if SHOP_CACHE == "meshcache":
    CACHES = {"default": LOCAL | {"BACKEND": "meshcache.integrations.django.MeshCache"}}
    CACHE_DEPENDS_ON = True
else:
    CACHES = {
        "default": LOCAL,
        "template_fragments": {
            "BACKEND": "django.core.cache.backends.dummy.DummyCache"
        },
    }
