"""Seeded command sequences for the differential test.

A workload yields (client, pipeline) pairs. Templates name argument pools as `{pool}`.
The pools avoid the differences that the docstring of `meshcache.gateways` lists.
"""

from __future__ import annotations

import time
from base64 import b64encode
from random import Random
from re import sub


class Workload:
    def __init__(self, seed):
        self.random = Random(seed)
        self.pools = {}

    def draw(self, pool):
        choice = self.random.choice(self.pools[pool])
        return self.fill(str(choice() if callable(choice) else choice))

    def fill(self, template, **fixed):
        def replace(match):
            return fixed[match[1]] if match[1] in fixed else self.draw(match[1])

        return sub(r"\{(\w+)\}", replace, template)


def split(templates):
    return [
        part.strip() for part in templates.replace("\n", ";").split(";") if part.strip()
    ]


SINGLE_KEY = split("""
    GET {k}; GET {k}; SET {k} {v}; SET {k} {v} {opt}; set {k} {v} {opt} {opt}
    SET {k} {v} {opt} {opt} {opt}; SETNX {k} {v}; SETEX {k} {s} {v}; PSETEX {k} {ms} {v}
    GETSET {k} {v}; GETDEL {k}; GETEX {k}; GETEX {k} {opt}; GETEX {k} {opt} {opt}
    APPEND {k} {v}; STRLEN {k}; GETRANGE {k} {i} {i}; SUBSTR {k} {i} {n}
    SETRANGE {k} {i} {v}; INCR {k}; Decr {k}; INCRBY {k} {n}; DECRBY {k} {n}
    MGET {k}; MSET {k} {v}; MSETNX {k} {v}; EXISTS {k}; TYPE {k}; PERSIST {k}
    EXPIRE {k} {s}; EXPIRE {k} {s} {if}; PEXPIRE {k} {ms} {if} {if}; EXPIREAT {k} {at}
    PEXPIREAT {k} {at}000 {if}; TTL {k}; PTTL {k}; EXPIRETIME {k}; PEXPIRETIME {k}
""")
HASH = split("""
    HSET {k} {f} {v}; HSET {k} {f} {v} {f} {v}; HMSET {k} {f} {v}; HSETNX {k} {f} {v}
    HGET {k} {f}; HMGET {k} {f} {f}; HDEL {k} {f} {f}; HGETALL {k}; HKEYS {k}; HVALS {k}
    HLEN {k}; HEXISTS {k} {f}; HSTRLEN {k} {f}; HINCRBY {k} {f} {n}; HSCAN {k} 0
    HSCAN {k} 0 MATCH {glob} COUNT {count}; HINCRBYFLOAT {k} float {float}; TTL {k}
""")
SET = split("""
    SADD {k} {f}; SADD {k} {f} {f}; SREM {k} {f} {f}; SMEMBERS {k}; SCARD {k}; TTL {k}
    SISMEMBER {k} {f}; SMISMEMBER {k} {f} {f}; SPOP {k} {count}
    SSCAN {k} 0 MATCH {glob}
""")
OTHER = split("""
    DEL {k}; DEL {k} {k}; UNLINK {k} {k} {k}; EXISTS {k} {k} {k}; TOUCH {k} {k}
    MGET {k} {k} {k}; MSET {k} {v} {k} {v}; MSETNX {k} {v} {k} {v}; PING; PING {v}
    ECHO {v}; INCRBYFLOAT float{f} {float}; CLIENT SETNAME {f}; CLIENT GETNAME
    SADD one{f} x; SPOP one{f}; UNWATCH; PUBLISH unheard {v}
""")
RARE = split("""
    KEYS {glob}; DBSIZE; FLUSHDB; FLUSHALL ASYNC; FLUSHDB x; EXEC; DISCARD; SELECT 1
    SELECT 0; SELECT 0; SELECT 16; SCAN x; SCAN 0 COUNT 0; AUTH x; HELLO 4; NOSUCH {k}
    EVALSHA 0000000000000000000000000000000000000000 1 {k}; EVAL x -1; EVAL x 2 {k}
""")


class RedisWorkload(Workload):
    def __init__(self, seed, scripts):
        """*scripts* are templates of EVALSHA commands."""
        super().__init__(seed)
        self.scripts = scripts

        def seconds():  # Far apart, so that GT and LT do not depend on timing.
            return 1000 * self.random.randrange(1, 10**6)

        self.pools = {
            "k": [f"k{seed}:{n}" for n in range(9)] + ["", "\xff\r\n", "\xc3\xbc"],
            "v": ["", "a", "token", "\0\r\n\xc1\xc7\0", 300 * "x", *5 * ["{n}"]],
            "n": [*range(-3, 12), 2**63 - 1, -(2**63), 2**63, "01", "+1", "-0", "1.5"],
            "i": [*range(-6, 7), 100, -100, "x"],
            "f": ["a", "b", "ab", "", "\xff"],
            "float": [1, -2.5, ".125", "1e3", "+3.", "x", "", "1_0", "nan"],
            "s": [*9 * [seconds], 0, -1, "x", 2**63 - 1],
            "ms": [*9 * ["{long_ms}"], 0, -1, "", 2**63 - 1],
            "long_ms": [lambda: 1000 * seconds()],
            "at": [*6 * [lambda: int(time.time()) + seconds()], 0, -1],
            "opt": split(
                "NX; xx; GET; KEEPTTL; PERSIST; EX {s}; px {ms}; EXAT {at}; EX"
            ),
            "if": ["NX", "XX", "gt", "LT", "GT", "no"],
            "count": [100, 100, 100, 0, -1, "x"],
            "glob": ["*", "a*", "?", "[a-b]*", "k*[^1-3]", "*b", "\\a"],
        }

    def build(self, templates, **fixed):
        words = self.fill(self.random.choice(templates), **fixed).split(" ")
        if self.random.random() < 0.03 and words[0] not in {
            "SPOP",
            "EVALSHA",
            "CLIENT",
            "AUTH",
            "HELLO",
            "EXEC",
        }:
            # A missing or surplus argument. It must not add a key to a WATCH.
            words = words[:-1] if words[1:] else [*words, "x"]
        return [word.encode("latin-1") for word in words]

    def build_for_key(self, key, count):
        family = self.random.choice([SINGLE_KEY, SINGLE_KEY + self.scripts, HASH, SET])
        return [self.build(family, k=key) for _ in range(count)]

    def __iter__(self):
        random = self.random
        while True:
            client, key, chance = random.randrange(2), self.draw("k"), random.random()
            pipeline = self.build_for_key(key, random.randrange(8))
            if random.random() < 0.3:
                pipeline.insert(0, [b"DEL", key.encode("latin-1")])
            if chance < 0.15:
                yield client, [[b"WATCH", key.encode("latin-1")]]
                yield random.randrange(2), self.build_for_key(key, random.randrange(3))
            elif random.random() < 0.4:
                pipeline += [self.build(OTHER + SINGLE_KEY[:4]) for _ in range(3)]
            if chance < 0.3:
                end = random.choice([*9 * [b"EXEC"], b"DISCARD"])
                pipeline = [[b"MULTI"], *pipeline, [end]]
            elif chance > 0.95:
                pipeline.append(self.build(RARE))
            yield client, pipeline


# `k` holds text and `c` a counter. Only text is appended to or measured, because
# memcached pads a number that got shorter. TOKEN stands for the key's last CAS token.
TEXT = split("""
    set {k} {flags} {exp} {data}; add {k} {flags} {exp} {data}; append {k} 0 0 {data}
    replace {k} {flags} {exp} {data}; prepend {k} 7 {exp} {data}; get {k}; gets {k}
    cas {k} {flags} {exp} 1 TOKEN{quiet}|z; cas {k} 0 0 1 0|z; gets {k} {c} {any}
    get {c} {c} {any}; gat {ttl} {k} {c}; gats {ttl} {k}; touch {k} {exp}{quiet}
    delete {k}{quiet}; delete {c} 0{quiet}; set {c} {flags} {exp} {number}
    add {c} 0 {exp} {number}; incr {c} {delta}{quiet}; decr {c} {delta}{quiet}
    incr {k} 1{quiet}; mg {k} t; mg {c} t; {bad}
""")
META = split("""
    mg {k} {get}; mg {k} {get}; mg {k} c v; ms {k} 2 {set}|ab; ms {k} 0 {set}|; get {k}
    md {k} {delete}; md {c}; ma {c} {count}; ma {c} {count}; ma {k}; mg {c} v t f
    ms {k} 1 CTOKEN c|z; ms {k} 1 CTOKEN I T{ttl}|y; ms {b64} 1 b k|x; mg {b64} b k v
    md {b64} k b; ma {c} MD {decrement}; {bad_meta}
""")


class MemcachedWorkload(Workload):
    def __init__(self, seed, templates):
        super().__init__(seed)
        self.templates = templates

        def flags(choices):
            choices = choices.split()
            return [
                lambda: " ".join(self.random.sample(choices, self.random.randrange(5)))
            ]

        def blocks(*values):
            return [f"{len(str(value))}{{quiet}}|{value}" for value in values]

        self.pools = {
            "k": [f"k{seed}:{n}" for n in range(6)] + [250 * "k", "k\xff\t"],
            "c": [f"c{seed}:{n}" for n in range(6)],
            "any": ["{k}", "{c}"],
            "b64": [b64encode(b"b \n%d" % n).decode() for n in range(3)],
            "flags": [0, 0, 1, 2**32 - 1],
            "ttl": [0, 2000, 50_000, 2_592_000, int(time.time()) + 10**7],
            "exp": [*8 * ["{ttl}"], -1, 2_592_001],
            "quiet": ["", "", "", " noreply"],
            "data": blocks("", "a", "x\r\nEND\r\n", "\xc1\0", 300 * "x"),
            "number": blocks(0, 9, 10, "007", "+5", "12 ", -1, 2**64 - 1, 2**64),
            "delta": [0, 1, 1, 5, 100, 2**64 - 1, 2**64, -1, "x"],
            "get": flags("v t f s k c q u O12 T{ttl} N{ttl} R10000"),
            "set": flags("T{exp} F{flags} M{mode} q k c O9 CTOKEN"),
            "mode": "SERAPX",
            "delete": flags("q k O1 CTOKEN I T{ttl}"),
            # memcached 1.6.18 applies T and c to the old item if the number grows.
            "count": flags("v t q k N{ttl} J7 D{delta} M{sign} CTOKEN"),
            "decrement": flags("v t c N{ttl} T{ttl} CTOKEN"),
            "sign": "I+D-X",
            "long": [251 * "k"],
            "bad": split("""
                what; get; GET {k}; incr {c}; touch {k} x{quiet}; delete {k} 5{quiet}
                delete {long}; incr {long} 1{quiet}; set {k} 0 0; set {k} 0 0 x{quiet}
                set {k} 0 0 -1; gat x {k}; gat 5; verbosity 0{quiet}; verbosity
                flush_all{quiet}; flush_all x; incr {c} 1 2 3; get noreply
            """),
            "bad_meta": split("""
                mg; ms; md; ma; mx; ms {k}; ms {k} x; mg {k} v v; mg {k} Y; md {k} Y
                mg {k} Tx; ms {k} 1 Fx|a; ms {k} 1 MEE|a; mg {long}; ma {c} Jx; mg ! b
            """),
        }

    def __iter__(self):
        while True:
            keys = {"k": self.draw("k"), "c": self.draw("c")}
            for _ in range(6):
                line = self.fill(self.random.choice(self.templates), **keys)
                command = line.replace("|", "\r\n").encode("latin-1") + b"\r\n"
                yield self.random.randrange(2), command
