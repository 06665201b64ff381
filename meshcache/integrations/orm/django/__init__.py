"""The hooks in Django, and its `depends_on`."""
