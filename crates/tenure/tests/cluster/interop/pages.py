"""Serves numbered records with the paginators of Django REST framework. The file `limit` has their number.

Usage: python pages.py PORT
"""

import sys
import time
from pathlib import Path
from socketserver import ThreadingMixIn
from wsgiref.simple_server import WSGIServer, make_server

import django
from django.conf import settings

settings.configure(
    ALLOWED_HOSTS=["127.0.0.1"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "items.db"}},
    REST_FRAMEWORK={"PAGE_SIZE": 10, "UNAUTHENTICATED_USER": None, "DEFAULT_AUTHENTICATION_CLASSES": []},
    ROOT_URLCONF=__name__,
)
django.setup()

from django.core.wsgi import get_wsgi_application
from django.db import connection, models
from django.urls import path
from drf_link_header_pagination import LinkHeaderPagination
from rest_framework import generics, pagination, serializers


class Item(models.Model):
    id = models.IntegerField(primary_key=True)

    class Meta:
        app_label = "pages"


class ItemSerializer(serializers.Serializer):
    id = serializers.IntegerField()


class Cursors(pagination.CursorPagination):
    ordering = "id"


class Items(generics.ListAPIView):
    serializer_class = ItemSerializer
    order = "id"

    def get_queryset(self) -> models.QuerySet:
        time.sleep(0.2)
        return Item.objects.filter(id__lte=int(Path("limit").read_text() or 0)).order_by(self.order)


class Server(ThreadingMixIn, WSGIServer):
    daemon_threads = True


urlpatterns = [
    path("header", Items.as_view(pagination_class=LinkHeaderPagination, order="-id")),
    path("cursors", Items.as_view(pagination_class=Cursors)),
    path("offsets", Items.as_view(pagination_class=pagination.LimitOffsetPagination)),
    path("pages", Items.as_view(pagination_class=pagination.PageNumberPagination)),
]

with connection.schema_editor() as editor:
    editor.create_model(Item)
Item.objects.bulk_create(Item(id=number) for number in range(1, 1000))
server = make_server("127.0.0.1", int(sys.argv[1]), get_wsgi_application(), Server)
print("listening", flush=True)
server.serve_forever()
