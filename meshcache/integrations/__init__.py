"""Cache backends for frameworks. Each module needs the extra of the same name."""
