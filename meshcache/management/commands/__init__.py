"""The commands for a move between Redis and meshcache."""
