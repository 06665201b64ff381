"""Puts `{% cache %}` around the parts of Oscar's templates that all visitors share."""

import re
from collections import Counter

from django import template
from django.template.loaders import app_directories

# The blocks of each template, and what they vary with. None stands for all of it.
FRAGMENTS = {
    "catalogue/partials/product.html": (
        ["product_image", "product_review", "product_title"],
        "product.pk",
    ),
    "catalogue/partials/stock_record.html": ([None], "product.pk verbose"),
    "catalogue/detail.html": (
        ["product_gallery", "product_description", "product_info", "product_review"],
        "product.pk",
    ),
    "partials/nav_primary.html": (["nav"], "expand_dropdown"),
}
BLOCK = re.compile(r"{% (end)?block\b *(\w*) *%}")

register = template.Library()
renders = Counter()


@register.simple_tag
def count_render(name):
    renders[name] += 1
    return ""


def find_block(source, name):
    """Return where the content of a block begins and ends."""
    if name is None:
        return 0, len(source)
    opened = []
    for match in BLOCK.finditer(source):
        if not match[1]:
            opened.append(match)
        elif (first := opened.pop())[2] == name:
            return first.end(), match.start()
    raise LookupError(name)


class Loader(app_directories.Loader):
    def get_contents(self, origin):
        source = super().get_contents(origin)
        path = origin.template_name.removeprefix("oscar/")
        blocks, variables = FRAGMENTS.get(path, ((), ""))
        for block in blocks:
            start, end = find_block(source, block)
            name = f"{path.rpartition('/')[2].removesuffix('.html')}_{block or 'all'}"
            head = f"{{% cache 3600 {name} {variables} %}}{{% count_render '{name}' %}}"
            content = head + source[start:end] + "{% endcache %}"
            source = source[:start] + content + source[end:]
        return source
