"""What the databases say of themselves, for both ORMs."""
