"""Generates SQL. A query's rows do not depend on the plan that its database chooses."""

from __future__ import annotations

import re

from .tables import COLUMNS, JOINS, KEYS, draw_value, list_writable

_VALUE = re.compile(r"<<(\d+)>>")
_LEAVES = "SELECT count(*) FROM leaf WHERE"
_WITH_LEAVES = "SELECT f.id, f.name, l.id FROM farm f LEFT JOIN leaf l ON"
RARE_FORMS = (
    "SELECT id FROM leaf WHERE farm_id = {n} AND shelf = {m}",
    "SELECT id FROM leaf WHERE shelf = {n} OR price = {m}",
    "SELECT id FROM leaf ORDER BY price DESC, id LIMIT 1",
    "SELECT id, price AS p FROM leaf ORDER BY p DESC, id LIMIT 1",
    "SELECT id, price FROM leaf ORDER BY 2 DESC, 1 LIMIT 1",
    "SELECT id FROM leaf ORDER BY id LIMIT 1 OFFSET {n}",
    "SELECT id, shelf FROM tin",
    "SELECT l.id, f.id FROM leaf l JOIN farm f ON l.farm_id = f.id WHERE f.size > {n}",
    "SELECT f.id FROM tag t JOIN farm f ON t.leaf_id = f.id",
    (
        "SELECT f.id, (SELECT count(*) FROM leaf l WHERE l.farm_id = f.id) AS n"
        " FROM farm f ORDER BY n DESC, f.id DESC LIMIT 1"
    ),
    _WITH_LEAVES + " l.shelf = f.id WHERE l.id IS NULL",
    _WITH_LEAVES + " l.farm_id = f.id AND f.region = {n}",
    _WITH_LEAVES + " f.name = l.name WHERE f.id = {n}",
    _LEAVES + " shelf = '0{n}'",
    _LEAVES + " shelf = 3",
    _LEAVES + " CASE WHEN 1 = 1 AND shelf = {n} AND 2 = 2 THEN 0 ELSE 1 END = 1",
    _LEAVES + " 9 BETWEEN 0 AND shelf = 0",
)
"""Each needs one rule of the narrowing, and the grammar would seldom arrive at it."""


class Generator:
    def __init__(self, random, kind):
        self._random = random
        self._kind = kind
        self._values = []
        self._aliases = 0

    def _finish(self, text):
        """Return the text with `%s` for its values, and those in their order."""
        values = [self._values[int(number)] for number in _VALUE.findall(text)]
        return _VALUE.sub("%s", text), values

    def _is_due(self, chance):
        return self._random.random() < chance

    def _draw_value(self, column):
        value = draw_value(self._random, column)
        if self._is_due(0.15):
            return repr(value)
        if self._is_due(0.04):
            return "NULL"
        if column != "name" and self._is_due(0.08):
            value = self._random.choice([f"0{value}", f" {value}"])
        elif column != "name" and self._is_due(0.03):
            value = float(value)
        self._values.append(value)
        return f"<<{len(self._values) - 1}>>"

    def _draw_column(self, sources, *, is_number=False):
        alias = self._random.choice([*sources])
        columns = COLUMNS[sources[alias]]
        columns = [each for each in columns if not is_number or each != "name"]
        column = self._random.choice([*columns, columns[0], columns[1]])
        column = columns[0] if is_number and column == "name" else column
        is_bare = not alias or (self._aliases == 1 and self._is_due(0.3))
        return column if is_bare else f"{alias}.{column}", column

    def _draw_condition(self, sources, depth=0):
        choice = self._random.random()
        if depth < 2 and choice < 0.3:
            word = self._random.choice(["AND", "AND", "OR"])
            left, right = (self._draw_condition(sources, depth + 1) for _ in "lr")
            text = f"{left} {word} {right}"
            return f"({text})" if self._is_due(0.6) else text
        if depth < 2 and choice < 0.34:
            return f"NOT ({self._draw_condition(sources, depth + 1)})"
        if depth < 2 and choice < 0.41 and "" not in sources:
            return f"EXISTS ({self._draw_subquery(sources, '1')})"
        name, column = self._draw_column(sources)
        first, second = self._draw_value(column), self._draw_value(column)
        other, other_column = self._draw_column(sources, is_number=True)
        equality = f"{other} = {self._draw_value(other_column)}"
        forms = {
            f"{name} = {first}": 10,
            f"{first} = {name}": 1,
            f"{name} IN ({first}, {second})": 4,
            f"{name} > {first}": 2,
            f"{name} IS NULL": 2,
            f"{name} BETWEEN {first} AND {second}": 1,
            f"NOT {name} = {first}": 1,
            f"CASE WHEN 1 = 1 AND {equality} AND 2 = 2 THEN 0 ELSE 1 END = 1": 1,
        }
        if self._kind == "sqlite":  # It compares the range's outcome.
            forms[f"9 BETWEEN 0 AND {other} = 0"] = 1
        return self._random.choices([*forms], [*forms.values()])[0]

    def _draw_join(self, sources):
        """Return a new alias, its table, and what joins it to one of *sources*."""
        near = self._random.choice([*sources])
        both_ways = [*JOINS, *((*each[2:], *each[:2]) for each in JOINS)]
        options = [each for each in both_ways if each[0] == sources[near]]
        _, column, table, far_column = self._random.choice(options)
        self._aliases += 1
        alias = f"t{self._aliases}"
        sides = [f"{near}.{column}", f"{alias}.{far_column}"]
        self._random.shuffle(sides)
        on = " = ".join(sides)
        if self._is_due(0.2):
            on += f" AND {self._draw_condition({alias: table}, 1)}"
        return alias, table, on

    def _draw_subquery(self, sources, result):
        alias, table, on = self._draw_join(sources)
        return f"SELECT {result} FROM {table} {alias} WHERE {on}"

    def draw_query(self):
        """Return the text, its values, and whether the order of its rows counts."""
        if self._is_due(0.4):
            first, second = self._random.choices(range(1, 5), k=2)
            return self._random.choice(RARE_FORMS).format(n=first, m=second), [], False
        table = self._random.choice(["farm", "leaf"] * 4 + ["tag", "tin"])
        self._aliases = 1
        sources = {"t1": table}
        tables = f"{table} t1"
        for _ in range(self._random.choice([0, 0, 1, 1, 1, 2])):
            alias, joined, on = self._draw_join(sources)
            sources[alias] = joined
            kind = self._random.choice(["INNER", "LEFT OUTER"])
            tables += f" {kind} JOIN {joined} {alias} ON {on}"
        if self._is_due(0.85):
            filtered = sources if self._is_due(0.4) else {"t1": table}
            tables += f" WHERE {self._draw_condition(filtered)}"
        if self._is_due(0.75):
            text, is_ordered = self._draw_listing(sources, tables)
            return *self._finish(text), is_ordered
        return *self._finish(self._draw_summary(sources, tables)), False

    def _draw_summary(self, sources, tables):
        first, second = (self._draw_column(sources, is_number=True)[0] for _ in "12")
        key = f"t1.{KEYS[sources['t1']][0]}"
        other = self._random.choice(["farm", "leaf"])
        return self._random.choice(
            [
                f"SELECT count(*) FROM {tables}",
                f"SELECT {first}, sum({second}) FROM {tables} GROUP BY {first}",
                f"SELECT DISTINCT {first} FROM {tables}",
                f"SELECT {key}, count(*) OVER () FROM {tables} ORDER BY 1 LIMIT 1",
                f"SELECT {first} FROM {tables} UNION SELECT id FROM {other}",
                f"SELECT max(d.n) FROM (SELECT {first} AS n FROM {tables}) d",
                f"SELECT t1.* FROM {tables}",
                f"SELECT 1 FROM {tables} LIMIT 1",
            ]
        )

    def _draw_listing(self, sources, tables):
        keys = [f"{a}.{key}" for a, table in sources.items() for key in KEYS[table]]
        results = [key for key in keys if self._is_due(0.85)]
        results += [self._draw_column(sources)[0] for _ in range(3)]
        if self._is_due(0.25):
            results.append(f"({self._draw_subquery(sources, 'count(*)')})")
        self._random.shuffle(results)
        labelled = ", ".join(f"{each} AS c{at}" for at, each in enumerate(results))
        text = f"SELECT {labelled} FROM {tables}"
        if self._is_due(0.5):
            return text, False
        position = self._random.randrange(len(results))
        other = f"t1.{self._random.choice(COLUMNS[sources['t1']])}"
        first = self._random.choice([position + 1, f"c{position}", other, keys[0]])
        direction = self._random.choice(["ASC", "DESC"])
        limit = self._random.choice(["", "LIMIT 1", "LIMIT 2", "LIMIT 2 OFFSET 1"])
        return f"{text} ORDER BY {first} {direction}, {', '.join(keys)} {limit}", True

    def draw_writes(self):
        """Return the statements of one transaction, each with its values."""
        if self._is_due(0.06):  # A deferred foreign key lets a row be replaced.
            farm = self._random.randint(1, 4)
            values = ", ".join(map(self._draw_value, COLUMNS["farm"][1:]))
            columns = ", ".join(COLUMNS["farm"])
            insert = f"INSERT INTO farm ({columns}) VALUES ({farm}, {values})"
            key = self._random.choice(["id = {0}", "id > {0} - 1 AND id < {0} + 1"])
            delete = f"DELETE FROM farm WHERE {key.format(farm)}"
            return [(delete, []), self._finish(insert)]
        count = self._random.choice([1, 1, 1, 2, 3])
        return [self._finish(self._draw_write()) for _ in range(count)]

    def _draw_write(self):
        table = self._random.choice(["farm"] * 3 + ["leaf"] * 5 + ["tag", "tag", "tin"])
        choice = self._random.random()
        if choice < 0.25:
            return self._draw_insert(table)
        key = KEYS[table][0]
        where = f"{key} = {self._draw_value(key)}"
        if self._is_due(0.1):  # It moves the rows that have a value.
            column = self._random.choice(list_writable(table)[1:])
            old, new = self._draw_value(column), self._draw_value(column)
            return f"UPDATE {table} SET {column} = {new} WHERE {column} = {old}"
        if self._is_due(0.25):
            where = self._draw_condition({"": table})
        if choice < 0.37:
            limit = f"{key} IN {(*self._random.sample(range(1, 12), 4),)}"
            where = where if where.startswith(key) else f"({where}) AND {limit}"
            return f"DELETE FROM {table} WHERE {where}"
        columns = list_writable(table)[0 if self._is_due(0.1) else 1 :]
        count = self._random.choice([1, 1, 2, len(columns)])
        assignments = ", ".join(
            f"{column} = 4 - {column}"
            if column != "name" and self._is_due(0.2)
            else f"{column} = {self._draw_value(column)}"
            for column in self._random.sample(columns, count)
        )
        return f"UPDATE {table} SET {assignments} WHERE {where}"

    def _draw_insert(self, table):
        columns = [
            column
            for column in list_writable(table)
            if table == "tag" or self._is_due(0.5 if column == "id" else 0.9)
        ] or ["id"]
        rows = ", ".join(
            f"({', '.join(map(self._draw_value, columns))})"
            for _ in range(self._random.choice([1, 1, 2]))
        )
        text = f"INSERT INTO {table} ({', '.join(columns)}) VALUES {rows}"
        if table != "leaf" or not self._is_due(0.3):
            return text
        if self._kind == "mariadb":
            return f"{text} ON DUPLICATE KEY UPDATE shelf = 3"
        return f"{text} ON CONFLICT (id) DO UPDATE SET shelf = 3"
