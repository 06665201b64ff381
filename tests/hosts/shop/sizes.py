"""How much data the application has."""

PRODUCTS = 400
UNTOUCHED_KEYS = 2000
