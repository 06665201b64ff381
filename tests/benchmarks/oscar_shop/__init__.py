"""A shop on django-oscar, with its costly fragments cached as `SHOP_CACHE` says."""
