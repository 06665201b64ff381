"""What the shop caches. These tags replace those of Oscar's that have their names."""

from django import template
from django.conf import settings
from django.contrib.auth.models import AnonymousUser
from django.template.loader import render_to_string
from django.test import RequestFactory
from django.utils.safestring import mark_safe
from oscar.apps.basket.models import Basket
from oscar.apps.catalogue import models as catalogue
from oscar.apps.catalogue.reviews.models import ProductReview
from oscar.apps.partner.models import StockRecord
from oscar.apps.partner.strategy import Selector
from oscar.templatetags.category_tags import get_annotated_list

PAGE_SIZE = 20
TOKEN = "the-visitor-s-token"
CARD = (
    *(catalogue.Product, catalogue.ProductClass, catalogue.ProductImage),
    *(catalogue.Option, StockRecord),
)
DETAILS = (
    *(catalogue.ProductAttribute, catalogue.ProductAttributeValue),
    *(catalogue.ProductRecommendation, ProductReview),
)

register = template.Library()


def cache(*models):
    """Return the decorator. Only django-cacheops is told which *models* are read."""
    if settings.SHOP_CACHE in {"meshcache", "rows"}:
        import meshcache
        from meshcache.integrations.django import depends_on

        follow = depends_on(rows=settings.SHOP_CACHE == "rows")
        return lambda function: follow(meshcache.memoize(ttl=3600)(function))
    if settings.SHOP_CACHE == "cacheops":
        from cacheops import cached_as

        return cached_as(*models)
    return lambda function: function


def render_for_anyone(name, product_id, engine):
    request = RequestFactory().get("/")
    request.user, request.basket, request.session = AnonymousUser(), Basket(), {}
    request.strategy = request.basket.strategy = Selector().strategy()
    product = catalogue.Product.objects.get(pk=product_id)
    context = {"product": product, "request": request, "user": request.user}
    return str(render_to_string(name, context | {"csrf_token": TOKEN}, using=engine))


@cache(*CARD)
def render_card(product_id):
    return render_for_anyone(
        "oscar/catalogue/partials/product.html", product_id, "pages"
    )


@cache(*CARD, *DETAILS)
def render_details(product_id):
    return render_for_anyone("oscar/catalogue/detail.html", product_id, "content")


@cache(catalogue.Category)
def list_categories(depth):
    return [
        {**dict.copy(each), "pk": each.pk, "name": each.name}
        | {"get_absolute_url": each["url"]}
        for each in get_annotated_list(depth)
    ]


@cache(catalogue.Product, catalogue.ProductCategory, catalogue.Category)
def list_products(category_id):
    products = catalogue.Product.objects.browsable().order_by("pk")
    if category_id is not None:
        branch = catalogue.Category.objects.get(
            pk=category_id
        ).get_descendants_and_self()
        products = products.filter(categories__in=branch).distinct()
    return [*products.values_list("pk", flat=True)]


def add_token(context, fragment):
    return mark_safe(fragment.replace(TOKEN, str(context["csrf_token"])))


@register.simple_tag(takes_context=True)
def render_product(context, product):
    return add_token(context, render_card(getattr(product, "pk", product)))


@register.simple_tag(takes_context=True)
def product_details(context, product):
    return add_token(context, render_details(product.pk))


@register.simple_tag
def category_tree(depth=None):
    return list_categories(depth)
