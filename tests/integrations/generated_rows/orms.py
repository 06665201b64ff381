"""Runs SQL through each ORM, and generates queries and writes with its own models."""

# ruff: noqa: DJ001, DJ008 - these models only map the tables

from __future__ import annotations

from .tables import draw_value

LEAF_FIELDS = "farm_id", "shelf", "name", "price"


def draw_fields(random, count):
    return {
        each: draw_value(random, each) for each in random.sample(LEAF_FIELDS, count)
    }


def describe_leaf(leaf):
    return leaf and (leaf.id, leaf.name, leaf.price, leaf.farm and leaf.farm.region)


def describe_farm(farm, leaves):
    return farm.id, farm.name, sorted((each.id, each.price or 0) for each in leaves)


class Django:
    def __init__(self, database):
        import django
        import pymysql
        from django.conf import settings

        pymysql.version_info = 2, 2, 1, "final", 0  # Django asks for mysqlclient's.
        pymysql.install_as_MySQLdb()
        options = {
            "sqlite": {"NAME": database.path, "OPTIONS": {"timeout": 30}},
            "postgresql": {"NAME": "postgres", "USER": "postgres", "PORT": 5432},
            "mariadb": {"NAME": "shop", "USER": "root"},
        }[database.kind]
        backend = {"sqlite": "sqlite3", "mariadb": "mysql"}.get(database.kind)
        engine = f"django.db.backends.{backend or database.kind}"
        default = {"ENGINE": engine, "HOST": database.path, **options}
        settings.configure(DATABASES={"default": default}, INSTALLED_APPS=[__package__])
        django.setup()
        from django.db import DatabaseError, models

        from meshcache.integrations.django import depends_on

        class Farm(models.Model):
            id = models.AutoField(primary_key=True)
            region = models.IntegerField(null=True)
            name = models.CharField(max_length=9, null=True)

            class Meta:
                db_table = "farm"

        class Leaf(models.Model):
            id = models.AutoField(primary_key=True)
            farm = models.ForeignKey(Farm, models.DO_NOTHING, null=True)
            shelf = models.IntegerField(null=True)
            name = models.CharField(max_length=9, null=True)
            price = models.IntegerField(null=True)

            class Meta:
                db_table = "leaf"

        self.depends_on = depends_on
        self.error = DatabaseError
        self._farms = Farm.objects
        self._leaves = Leaf.objects

    def fetch(self, sql, values):
        from django.db import connection

        with connection.cursor() as cursor:
            cursor.execute(sql, values)
            return [*cursor.fetchall()]

    def execute(self, statements):
        from contextlib import nullcontext

        from django.db import connection, transaction

        block = transaction.atomic() if statements[1:] else nullcontext()
        with block, connection.cursor() as cursor:
            for statement in statements:
                cursor.execute(*statement)

    def read_models(self, random):
        from django.db.models import Count

        leaves = self._leaves.filter(**draw_fields(random, random.randint(1, 2)))
        joined = leaves.select_related("farm")
        farms = self._farms.filter(region=draw_value(random, "region")).order_by("pk")
        key = draw_value(random, "id")
        queries = [
            lambda: describe_leaf(self._leaves.filter(pk=key).first()),
            lambda: [*map(describe_leaf, joined.order_by("pk"))],
            lambda: [*map(describe_leaf, joined.order_by("-price", "pk")[1:3])],
            lambda: [*map(describe_leaf, leaves.order_by("pk").iterator(2))],
            lambda: [
                describe_farm(farm, farm.leaf_set.all())
                for farm in farms.prefetch_related("leaf_set")
            ],
            lambda: [*farms.annotate(n=Count("leaf")).values_list("pk", "n")],
            lambda: [*farms.exclude(leaf__in=leaves).values_list("pk", "name")],
            lambda: self._leaves.filter(pk=key).exists(),
            leaves.count,
        ]
        return random.choice(queries)()

    def write_models(self, random):
        from django.db.models import F

        model = self._leaves.model
        key = draw_value(random, "id")
        fields = draw_fields(random, 4)
        some = self._leaves.filter(**draw_fields(random, 1))
        new = [model(**draw_fields(random, 4)) for _ in range(2)]
        writes = [
            lambda: model(pk=key, **fields).save(),
            lambda: self._leaves.create(**fields),
            lambda: self._leaves.bulk_create(new),
            lambda: self._leaves.bulk_update([model(pk=key, **fields)], ["shelf"]),
            lambda: self._leaves.filter(pk=key).update(price=4 - F("price")),
            lambda: some.update(**draw_fields(random, 1)),
            lambda: some.filter(farm__region=2).update(price=0),
            lambda: self._leaves.filter(pk=key).delete(),
        ]
        random.choice(writes)()


class SQLAlchemy:
    def __init__(self, database):
        import sqlalchemy as sa
        from sqlalchemy import orm

        from meshcache.integrations.sqlalchemy import depends_on

        class Base(orm.DeclarativeBase):
            pass

        class Farm(Base):
            __tablename__ = "farm"
            id = sa.Column(sa.Integer, primary_key=True)
            region = sa.Column(sa.Integer)
            name = sa.Column(sa.String(9))
            leaves = orm.relationship("Leaf", viewonly=True)

        class Leaf(Base):
            __tablename__ = "leaf"
            id = sa.Column(sa.Integer, primary_key=True)
            farm_id = sa.Column(sa.ForeignKey("farm.id"))
            shelf = sa.Column(sa.Integer)
            name = sa.Column(sa.String(9))
            price = sa.Column(sa.Integer)
            farm = orm.relationship(Farm, viewonly=True)

        path = database.path
        url = {
            "sqlite": f"sqlite:///{path}?timeout=30",
            "postgresql": f"postgresql+psycopg://postgres@/?host={path}&port=5432",
            "mariadb": f"mariadb+pymysql://root@/shop?unix_socket={path}",
        }[database.kind]
        self._engine = sa.create_engine(url)
        self._placeholder = "?" if database.kind == "sqlite" else "%s"
        if database.kind == "sqlite":
            sa.event.listen(self._engine, "connect", self._enforce_foreign_keys)
        self.depends_on = depends_on
        self.error = sa.exc.SQLAlchemyError
        self._models = Farm, Leaf
        self._open_session = orm.sessionmaker(self._engine)

    @staticmethod
    def _enforce_foreign_keys(connection, _):
        connection.execute("PRAGMA foreign_keys = ON")

    def _run(self, connection, sql, values):
        return connection.exec_driver_sql(
            sql.replace("%s", self._placeholder), (*values,)
        )

    def fetch(self, sql, values):
        with self._engine.connect() as connection:
            return [*map(tuple, self._run(connection, sql, values))]

    def execute(self, statements):
        with self._engine.connect() as connection:
            try:
                for statement in statements:
                    self._run(connection, *statement)
                connection.commit()
            except self.error:
                connection.invalidate()  # A failed commit of SQLite's stays open.
                raise

    def read_models(self, random):
        import sqlalchemy as sa
        from sqlalchemy import orm

        farm, leaf = self._models
        fields = draw_fields(random, random.randint(1, 2))
        leaves = sa.select(leaf).filter_by(**fields).order_by(leaf.price, leaf.id)
        region = draw_value(random, "region")
        farms = sa.select(farm).filter_by(region=region).order_by(farm.id)
        load = random.choice([orm.joinedload, orm.selectinload, orm.lazyload])
        limit = random.choice([None, 2])
        choice = random.randrange(4)
        with self._open_session() as session:
            if choice == 0:
                return describe_leaf(session.get(leaf, draw_value(random, "id")))
            if choice == 1:
                query = leaves.options(load(leaf.farm)).limit(limit)
                return [*map(describe_leaf, session.scalars(query).all())]
            if choice == 2:
                query = farms.options(load(farm.leaves)).limit(limit)
                found = session.scalars(query).unique().all()
                return [describe_farm(each, each.leaves) for each in found]
            return session.query(leaf).filter_by(**fields).count()

    def write_models(self, random):
        import sqlalchemy as sa

        _, leaf = self._models
        choice = random.randrange(5)
        with self._open_session.begin() as session:
            found = session.get(leaf, draw_value(random, "id"))
            if found is None or choice == 0:
                count = random.randint(1, 2)
                session.add_all(leaf(**draw_fields(random, 4)) for _ in range(count))
            elif choice == 1:
                session.delete(found)
            elif choice == 2:
                some = sa.update(leaf).filter_by(**draw_fields(random, 1))
                session.execute(some.values(**draw_fields(random, 1)))
            else:
                for name, value in draw_fields(random, 2).items():
                    setattr(found, name, value)


ORMS = {"django": Django, "sqlalchemy": SQLAlchemy}
