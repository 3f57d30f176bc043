"""A FastAPI service with one module for each recipe."""
