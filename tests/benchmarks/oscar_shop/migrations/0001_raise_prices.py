"""A migration of data, which the benchmark applies while the shop runs."""

from django.db import migrations


def rename_products(apps, _editor):
    for product in apps.get_model("catalogue", "Product").objects.filter(pk__lte=3):
        product.title += " (revised)"
        product.save()


class Migration(migrations.Migration):
    dependencies = (("catalogue", "__latest__"), ("partner", "__latest__"))
    operations = (
        migrations.RunPython(rename_products, migrations.RunPython.noop),
        migrations.RunSQL("UPDATE partner_stockrecord SET price = price + 1", ""),
    )
