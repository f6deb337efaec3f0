"""Hinted handoff: stores writes for unreachable owners and delivers them later."""
