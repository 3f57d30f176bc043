"""Notifications: `tracking` decides when incidents open and end, `delivery` sends, and `notifier` runs both."""
