"""Notifications: `tracking` decides when an incident opens and ends, `delivery` sends, and `notifier` runs both."""
