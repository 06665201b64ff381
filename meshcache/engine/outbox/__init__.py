"""Delivery of invalidations to hosts that missed them (hinted handoff)."""
