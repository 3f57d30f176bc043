"""Django admin pages for scenes and pictures."""

from django.contrib import admin

from gallery.models import Picture, Scene


@admin.register(Scene)
class SceneAdmin(admin.ModelAdmin):
    list_display = ("name", "x", "y", "width")


@admin.register(Picture)
class PictureAdmin(admin.ModelAdmin):
    list_display = ("task_id", "scene", "detail", "ordered_at", "rendered_at", "published_at")
    list_filter = ("scene", "detail")
