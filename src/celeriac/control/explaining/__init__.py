"""`celeriac why`: everything that is known about one task."""
