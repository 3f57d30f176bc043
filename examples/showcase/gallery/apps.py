"""Django app configuration."""

from django.apps import AppConfig


class GalleryConfig(AppConfig):
    name = "gallery"
