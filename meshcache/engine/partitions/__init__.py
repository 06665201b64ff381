"""The owners and states of partitions, and the routes to them."""
