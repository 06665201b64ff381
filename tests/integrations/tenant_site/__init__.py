"""A site on django-tenants, which `test_django_tenants.py` runs."""
