"""Node settings, with their defaults, limits and descriptions.

Each setting is declared once, as a field of `Config` or of one of its base classes.
Validation, error messages and the reference page (`python -m meshcache.config`) are
generated from that declaration.
"""

from meshcache.config.address import Address
from meshcache.config.config import PRESETS, Config, disabled
from meshcache.config.keywords import Keywords
from meshcache.config.seed import Seed

__all__ = ["PRESETS", "Address", "Config", "Keywords", "Seed", "disabled"]
