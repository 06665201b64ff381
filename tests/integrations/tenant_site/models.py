from django.db import models
from django_tenants.models import DomainMixin, TenantMixin


class Shop(TenantMixin):
    auto_create_schema = False


class Domain(DomainMixin):
    pass


class Tea(models.Model):
    name = models.TextField()

    def __str__(self):
        return self.name
