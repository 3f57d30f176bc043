from django.contrib.auth.models import User
from django.db import models


class Subscriber(models.Model):
    email = models.EmailField(unique=True)


class WebhookEvent(models.Model):
    id = models.CharField(primary_key=True, max_length=100)
    payload = models.JSONField()
    is_handled = models.BooleanField(default=False)


class Subscription(models.Model):
    id = models.CharField(primary_key=True, max_length=100)
    plan = models.CharField(max_length=20)
    credits = models.IntegerField(default=0)


class Product(models.Model):
    name = models.CharField(max_length=100)


class Order(models.Model):
    user = models.ForeignKey(User, models.CASCADE)
    cents = models.IntegerField()
    is_refunded = models.BooleanField(default=False)


class Appointment(models.Model):
    phone = models.CharField(max_length=20)
    zone = models.CharField(max_length=50)
    starts = models.DateTimeField()


class SentReminder(models.Model):
    appointment = models.ForeignKey(Appointment, models.CASCADE)
    starts = models.DateTimeField()
