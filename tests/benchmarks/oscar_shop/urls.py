"""Oscar's own pages, but the catalogue comes from the database, not a search server."""

from django.apps import apps
from django.contrib import admin
from django.core.paginator import Paginator
from django.shortcuts import render
from django.urls import include, path

from oscar_shop.fragments import PAGE_SIZE, list_products


def browse(request, category_id=None):
    paginator = Paginator(list_products(category_id), PAGE_SIZE)
    page = paginator.get_page(request.GET.get("page"))
    context = {"paginator": paginator, "page_obj": page, "summary": "Books"}
    context["products"] = [{"object": product_id} for product_id in page]
    return render(request, "oscar/catalogue/browse.html", context)


urlpatterns = [
    path("admin/", admin.site.urls),
    path("i18n/", include("django.conf.urls.i18n")),
    path("browse/", browse),
    path("browse/<int:category_id>/", browse),
    path("", include(apps.get_app_config("oscar").urls[0])),
]
