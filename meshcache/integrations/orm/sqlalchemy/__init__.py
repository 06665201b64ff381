"""The hooks in SQLAlchemy."""
