"""The models, ways and forms of Django."""

from __future__ import annotations

from contextlib import contextmanager
from functools import cached_property

import django
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.core import signals
from django.db import connection, models, transaction

from tests.integrations.generated_applications.orms import Django

from .ways import NUMBERS, TTL, Way


def define_models():
    class Meta:
        app_label = (
            "meshcache"  # Django finds reverse relations only in installed apps.
        )

    def define(name, **fields):
        fields |= {"id": models.AutoField(primary_key=True), "__module__": __name__}
        meta = type("Meta", (Meta,), {"db_table": name})
        return type(name.title(), (models.Model,), fields | {"Meta": meta})

    def value():
        return models.IntegerField(default=0)

    garden = define("garden", value=value())
    tea = define(
        "tea",
        value=value(),
        garden=models.ForeignKey(garden, models.DO_NOTHING),
        note_count=cached_property(lambda self: self.note_set.count()),
    )
    return {
        "garden": garden,
        "tea": tea,
        "note": define(
            "note", value=value(), tea=models.ForeignKey(tea, models.CASCADE)
        ),
        "seal": define("seal", tea=models.OneToOneField(tea, models.CASCADE)),
        "hit": define("hit", value=value()),
    }


class Shop:
    FORMS = "sync", "async", "batch", "fragment", "page", "bare fragment", "bare page"

    def __init__(self, database, *, has_setting):
        settings.configure(
            ALLOWED_HOSTS=["*"],
            CACHE_DEPENDS_ON=has_setting,
            CACHES={"default": {"BACKEND": "meshcache.integrations.django.MeshCache"}},
            DATABASES={"default": Django.describe_database(database)},
            INSTALLED_APPS=[
                "django.contrib.contenttypes",
                "django.contrib.auth",
                "meshcache",
            ],
            TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates"}],
        )
        django.setup()
        from meshcache.integrations.django import depends_on

        self.depends_on = depends_on
        self.models = define_models()
        self.ways = self._list_ways()

    def create_tables(self):
        from django.contrib.auth.models import User
        from django.core.management import call_command

        call_command("migrate", verbosity=0)
        with connection.schema_editor() as editor:
            for model in self.models.values():
                editor.create_model(model)
        for number in NUMBERS:
            self.models["garden"].objects.create(pk=number)
            self.models["tea"].objects.create(pk=number, garden_id=number)
            self.models["hit"].objects.create(pk=number)
            User.objects.create(pk=number, username=str(number))

    def _list_ways(self):
        from django.contrib.auth.models import User

        teas, notes = self.models["tea"].objects, self.models["note"].objects

        def get(rows, touch=lambda _: None):
            def prepare(number):
                touch(row := rows.get(pk=number))
                return row

            return prepare

        def evaluate(make):
            def prepare(number):
                len(rows := make(number))
                return rows

            return prepare

        def read_notes(rows):
            return sorted(note.value for note in rows)

        def remember(tea):
            tea.total = sum(note.value for note in tea.note_set.all())

        return {
            "field": Way("tea", get(teas), lambda tea: tea.value),
            "variables": Way("tea", get(teas), lambda tea: vars(tea)["value"]),
            "joined": Way(
                "tea garden",
                get(teas.select_related("garden")),
                lambda tea: tea.garden.value,
            ),
            "prefetched": Way(
                "note",
                get(teas.prefetch_related("note_set")),
                lambda tea: read_notes(tea.note_set.all()),
            ),
            "query set": Way(
                "note", evaluate(lambda n: notes.filter(tea=n)), read_notes
            ),
            "values": Way(
                "note",
                evaluate(lambda n: notes.filter(tea=n).values_list("value")),
                sorted,
            ),
            "annotation": Way(
                "tea note",
                get(teas.annotate(notes=models.Count("note"))),
                lambda tea: tea.notes,
            ),
            "property": Way(
                "tea note", get(teas, lambda x: x.note_count), lambda x: x.note_count
            ),
            "attribute": Way("*", get(teas, remember), lambda tea: tea.total),
            "one to one": Way(
                "seal", get(teas.select_related("seal")), lambda x: hasattr(x, "seal")
            ),
            "permission": Way(
                "grant",
                get(User.objects, lambda user: user.has_perm("auth.view_group")),
                lambda user: user.has_perm("auth.add_group"),
            ),
        }

    def write(self, table, number, value):
        if table == "grant":
            self._toggle_permission(number)
            return
        rows = self.models[table].objects
        if table == "seal":
            if not rows.filter(tea=number).delete()[0]:
                rows.create(tea_id=number)
        elif table == "note" and value % 3 == 0:
            rows.create(tea_id=number, value=value)
        elif table == "note" and (note := rows.filter(tea=number).first()):
            note.value = value
            note.save() if value % 3 == 1 else note.delete()
        elif table != "note":
            rows.filter(pk=number).update(value=value)

    @staticmethod
    def _toggle_permission(number):
        from django.contrib.auth.models import Permission, User

        granted = User.objects.get(pk=number).user_permissions
        permission = Permission.objects.get(codename="add_group")
        (granted.remove if granted.exists() else granted.add)(permission)

    @contextmanager
    def serve(self):
        signals.request_started.send(None)
        try:
            yield
        finally:
            signals.request_finished.send(None)

    @contextmanager
    def roll_back(self):
        with transaction.atomic():
            yield
            transaction.set_rollback(True)

    def run_async(self, prepare, call):
        async def view():
            return await call(await sync_to_async(prepare)())

        return async_to_sync(view)()

    @staticmethod
    def render(form, name, number, compute):
        """Return what *compute* gives, from within a fragment or a page."""
        from django.http import HttpResponse
        from django.template import Context, Template
        from django.test import RequestFactory
        from django.views.decorators.cache import cache_page

        if form.endswith("page"):
            view = cache_page(TTL)(lambda _: HttpResponse(compute()))
            return view(RequestFactory().get(f"/{name}/{number}")).content.decode()
        text = f"{{% load cache %}}{{% cache {TTL} {name} n %}}"
        text += "{{ f|safe }}{% endcache %}"
        return Template(text).render(Context({"n": number, "f": compute}))
