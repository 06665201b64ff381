"""The catalogue's view fetches its products with Oscar's joins and prefetches."""

from django.apps import apps
from django.contrib import admin
from django.core.paginator import Paginator
from django.shortcuts import render
from django.urls import include, path
from oscar.apps.catalogue.models import Category, Product


def browse(request, category_id=None):
    products = Product.objects.browsable().base_queryset().order_by("pk")
    if category_id is not None:
        branch = Category.objects.get(pk=category_id).get_descendants_and_self()
        products = products.filter(categories__in=branch).distinct()
    paginator = Paginator(products, 20)
    page = paginator.get_page(request.GET.get("page"))
    context = {"paginator": paginator, "page_obj": page, "summary": "Books"}
    context["products"] = [{"object": product} for product in page]
    return render(request, "oscar/catalogue/browse.html", context)


urlpatterns = [
    path("admin/", admin.site.urls),
    path("i18n/", include("django.conf.urls.i18n")),
    path("browse/", browse),
    path("browse/<int:category_id>/", browse),
    path("", include(apps.get_app_config("oscar").urls[0])),
]
