"""Exporters of metrics and traces. Each needs the extra of the same name."""
