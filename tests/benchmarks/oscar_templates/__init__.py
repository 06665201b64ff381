"""The shop of `oscar_shop` with Oscar's own views and templates, and `{% cache %}`."""
