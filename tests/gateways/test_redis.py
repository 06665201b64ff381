"""Redis behaviour that client libraries rely on."""

from __future__ import annotations

from hashlib import sha1

import pytest

import meshcache
from meshcache.gateways.redis.commands import COMMANDS, Command
from meshcache.gateways.redis.gateway import DATABASES

RELEASE = "c3f8721cbb97f72bc19e972846bd7aaf91901658"


@pytest.fixture
def redis(member, wire, port_of):
    client = wire(port_of(member))
    client.call("FLUSHDB")
    return client


@pytest.fixture
def python(member):
    return meshcache.Cache("redis:0", node=member, near_ttl=0)


# --- connecting ------------------------------------------------------------------


def test_hello_describes_the_server(redis):
    about = redis.call("HELLO", 3)

    assert (b"redis", 3) == (about[b"server"], about[b"proto"])
    assert (7, 4) <= tuple(map(int, about[b"version"].split(b".")[:2]))


def test_a_client_can_set_its_name_and_library(redis):
    assert "OK" == redis.call("CLIENT", "SETNAME", "cashews")
    assert b"cashews" == redis.call("CLIENT", "GETNAME")
    assert "OK" == redis.call("CLIENT", "SETINFO", "LIB-NAME", "redis-py")
    assert redis.call("CLIENT", "MAINT_NOTIFICATIONS", "ON").startswith("-ERR")


def test_quit_closes_the_connection(redis):
    redis.say(b"QUIT\r\n")

    assert b"+OK\r\n" == redis.over()


def test_an_http_request_is_disconnected_before_it_can_write(redis, python):
    redis.say(b"POST / HTTP/1.1\r\nHost: localhost\r\n\r\nSET k evil\r\n")

    assert b"" == redis.over()
    assert python.get("k") is None


def test_a_protocol_error_is_reported_and_closes_the_connection(redis, member):
    before = member.stats()["gateways"]["garbage"]
    redis.say(b"*10000000000\r\n")

    assert b"-ERR Protocol error: invalid multibulk length\r\n" == redis.over()
    assert before + 1 == member.stats()["gateways"]["garbage"]


def test_an_unexpected_error_closes_only_its_connection(redis, monkeypatch):
    def fail(_session, _request):
        yield 0.0
        raise ZeroDivisionError

    failing = Command(b"fail", fail, -1)
    monkeypatch.setitem(COMMANDS, b"fail", failing)
    redis.say(b"FAIL\r\n")

    assert b"" == redis.over()


def test_an_unsupported_command_is_named_in_the_error(redis):
    assert "unknown command 'LPUSH'" in redis.call("LPUSH", "k", 1)
    assert "wrong number of arguments for 'get'" in redis.call("GET")


def test_a_pipeline_is_answered_in_order_by_one_write(redis):
    redis.ask(
        b"SET k 1\r\nGET k\r\nINCR k\r\nget k\r\nPING\r\n",
        b"+OK\r\n$1\r\n1\r\n:2\r\n$1\r\n2\r\n+PONG\r\n",
    )


# --- data shared with Python -----------------------------------------------------


@pytest.mark.parametrize(
    ("key", "name"), [(b"k", "k"), ("ü".encode(), "ü"), (b"\xff", b"\xff")]
)
def test_python_and_redis_clients_share_values(redis, python, key, name):
    redis.call("SET", key, b"\0value")
    assert b"\0value" == python.get(name)

    for value, read in (("text ü", "text ü".encode()), (b"b", b"b"), (-7, b"-7")):
        python.set(name, value)
        assert read == redis.call("GET", key)


def test_python_and_redis_clients_share_counters(redis, python):
    redis.call("SET", "n", "41")
    assert 42 == redis.call("INCR", "n")
    assert 43 == python.incr("n")
    assert b"43" == redis.call("GET", "n")


def test_a_python_only_value_is_a_wrong_type_and_is_not_modified(redis, python):
    python.set("k", {"a": 1})

    assert redis.call("GET", "k").startswith("-WRONGTYPE")
    assert redis.call("APPEND", "k", "x").startswith("-WRONGTYPE")
    assert [None] == redis.call("MGET", "k")
    assert {"a": 1} == python.get("k")


def test_each_database_is_a_cache_and_flushdb_empties_one(redis, member):
    redis.call("SET", "k", 0)
    assert "OK" == redis.call("SELECT", 1)
    assert redis.call("GET", "k") is None
    redis.call("SET", "k", 1)
    assert b"1" == meshcache.Cache("redis:1", node=member).get("k")
    assert "OK" == redis.call("FLUSHDB")
    assert redis.call("GET", "k") is None
    redis.call("SELECT", 0)
    assert b"0" == redis.call("GET", "k")
    assert "out of range" in redis.call("SELECT", DATABASES)


# --- values ----------------------------------------------------------------------


def test_set_takes_its_options_in_any_order(redis):
    assert "OK" == redis.call("SET", "k", 1, "NX", "PX", 90_000)
    assert redis.call("SET", "k", 2, "px", 10_000, "nx") is None
    assert 90 == redis.call("TTL", "k")
    assert "OK" == redis.call("SET", "k", 3, "KEEPTTL", "XX")
    assert 90 == redis.call("TTL", "k")
    assert b"3" == redis.call("SET", "k", 4, "GET", "EX", 10)
    assert redis.call("SET", "new", 4, "XX") is None
    assert redis.call("SET", "new", 4, "GET", "NX") is None
    assert b"4" == redis.call("GET", "new")
    assert "syntax error" in redis.call("SET", "k", 1, "NX", "XX")
    assert "syntax error" in redis.call("SET", "k", 1, "EX", 1, "PX", 1)


def test_a_zero_ttl_is_an_error_in_set_and_a_deletion_in_expire(redis):
    assert "invalid expire time in 'set'" in redis.call("SET", "k", 1, "EX", 0)
    assert "invalid expire time in 'setex'" in redis.call("SETEX", "k", -1, 1)
    redis.call("SET", "k", 1)
    assert 1 == redis.call("EXPIRE", "k", 0)
    assert 0 == redis.call("EXISTS", "k")
    assert 0 == redis.call("EXPIRE", "k", 10)
    assert -2 == redis.call("TTL", "k")


def test_a_ttl_can_be_removed_set_and_compared(redis):
    redis.call("SET", "k", 1)
    assert -1 == redis.call("PTTL", "k")
    assert 0 == redis.call("PERSIST", "k")
    assert 0 == redis.call("EXPIRE", "k", 10, "XX")
    assert 1 == redis.call("EXPIRE", "k", 10, "NX")
    assert 0 == redis.call("EXPIRE", "k", 5, "GT")
    assert 1 == redis.call("PEXPIRE", "k", 5000, "LT")
    assert 5 == redis.call("TTL", "k")
    assert 1 == redis.call("PERSIST", "k")
    assert b"1" == redis.call("GETEX", "k", "EX", 10)
    assert 10 == redis.call("TTL", "k")
    assert b"1" == redis.call("GETDEL", "k")
    assert redis.call("GETDEL", "k") is None


def test_increments_are_exact_or_refused(redis):
    assert -5 == redis.call("DECRBY", "n", 5)
    redis.call("SET", "n", 2**63 - 1)
    assert "would overflow" in redis.call("INCR", "n")
    assert b"9223372036854775807" == redis.call("GET", "n")
    for word in ("x", " 1", "1.0", "01", ""):
        redis.call("SET", "n", word)
        assert "not an integer" in redis.call("INCR", "n")
    redis.call("SET", "f", "10.50")
    assert b"10.6" == redis.call("INCRBYFLOAT", "f", "0.1")


def test_multi_key_commands_need_a_key_and_skip_missing_ones(redis):
    assert redis.call("MGET").startswith("-ERR wrong number of arguments")
    assert "OK" == redis.call("MSET", "a", 1, "b", 2)
    assert [b"1", None, b"2"] == redis.call("MGET", "a", "x", "b")
    assert 2 == redis.call("UNLINK", "a", "b", "x")


def test_scan_ends_with_the_cursor_0_and_finds_each_key_once(redis):
    names = {b"key:%d" % number for number in range(300)}
    redis.call("MSET", *(part for name in names for part in (name, 1)))
    found, cursor = [], b"0"
    while True:
        cursor, some = redis.call("SCAN", cursor, "MATCH", "key:*", "COUNT", 100)
        found += some
        if cursor == b"0":
            break

    assert sorted(names) == sorted(found)
    assert 300 == redis.call("DBSIZE")
    assert [b"key:7"] == redis.call("KEYS", "key:[7]")


# --- batches and scripts ---------------------------------------------------------


def test_exec_returns_all_replies(redis):
    assert "OK" == redis.call("MULTI")
    assert "QUEUED" == redis.call("SET", "k", 1)
    assert "QUEUED" == redis.call("TTL", "k")
    assert ["OK", -1] == redis.call("EXEC")


def test_a_rejected_command_aborts_the_transaction(redis):
    redis.call("MULTI")
    assert redis.call("SADDD", "k").startswith("-ERR unknown")
    redis.call("SET", "k", 1)

    assert redis.call("EXEC").startswith("-EXECABORT")
    assert redis.call("GET", "k") is None


def test_a_write_to_a_watched_key_aborts_the_transaction(redis, python):
    redis.call("WATCH", "k")
    python.set("k", 1)
    redis.call("MULTI")
    redis.call("SET", "k", 2)

    assert redis.call("EXEC") is None
    assert 1 == python.get("k")


def test_a_clients_own_write_that_changes_nothing_keeps_its_watch(redis):
    redis.call("WATCH", "k")
    assert 0 == redis.call("HDEL", "k", "field")

    assert ["OK"] == redis.transact("SET k 1")


def test_only_the_holder_can_release_a_lock(redis):
    redis.call("SET", "lock", "me", "NX", "PX", 10_000)

    assert 0 == redis.call("EVALSHA", RELEASE, 1, "lock", "you")
    assert 1 == redis.call("EVALSHA", RELEASE, 1, "lock", "me")
    assert redis.call("GET", "lock") is None


def test_an_unknown_script_is_refused(redis):
    text = "return redis.call('GET', KEYS[1])"

    assert redis.call("EVALSHA", 40 * "0", 1, "k").startswith("-NOSCRIPT")
    assert sha1(text.encode()).hexdigest() in redis.call("EVAL", text, 1, "k")
    assert [1, 0] == redis.call("SCRIPT", "EXISTS", RELEASE, 40 * "0")


def test_the_fastapi_cache_script_clears_a_namespace(redis):
    redis.call("MSET", "ns:a", 1, "ns:b", 2, "other", 3)
    lua = (
        "for i, name in ipairs(redis.call('KEYS', 'ns:*')) "
        "do redis.call('DEL', name); end"
    )

    assert redis.call("EVAL", lua, 0) is None
    assert [b"other"] == redis.call("KEYS", "*")


# --- channels --------------------------------------------------------------------


def test_published_messages_reach_subscribers(redis, member, wire, port_of):
    ear = wire(port_of(member))
    assert [b"subscribe", b"c", 1] == ear.call("SUBSCRIBE", "c")
    assert [b"psubscribe", b"c*", 2] == ear.call("PSUBSCRIBE", "c*")

    assert 2 == redis.call("PUBLISH", "c", "done")
    assert [b"message", b"c", b"done"] == ear.reply()
    assert [b"pmessage", b"c*", b"c", b"done"] == ear.reply()
    assert [b"unsubscribe", b"c", 1] == ear.call("UNSUBSCRIBE")


def test_set_commands_share_values_with_python_sets(redis, python):
    assert 2 == redis.call("SADD", "tag", "a", "b")
    assert 1 == redis.call("SADD", "tag", "b", "c")
    assert {b"a", b"b", b"c"} == python.get("tag")
    assert 1 == redis.call("SREM", "tag", "a", "x")
    assert "set" == redis.call("TYPE", "tag")
    assert [b"b", b"c"] == sorted(redis.call("SPOP", "tag", 5))
    assert 0 == redis.call("EXISTS", "tag")
    assert redis.call("SPOP", "tag") is None


# --- near caches of clients --------------------------------------------------------


def test_tracking_invalidates_a_key_that_is_written(redis, python):
    assert "RESP3" in redis.call("CLIENT", "TRACKING", "ON")
    redis.call("HELLO", 3)
    assert "OK" == redis.call("CLIENT", "TRACKING", "ON")
    for write in (lambda: python.set("k", 1), lambda: python.delete("k"), python.clear):
        redis.call("GET", "k")
        write()
        assert [b"invalidate", [b"k"]] == redis.reply()


def test_tracking_invalidates_a_key_that_expires(redis, python):
    redis.call("HELLO", 3)
    redis.call("CLIENT", "TRACKING", "ON")
    python.set("k", 1, 0.2)
    assert [b"1"] == redis.call("MGET", "k")

    assert [b"invalidate", [b"k"]] == redis.reply()
    assert redis.call("GET", "k") is None


def test_pipelined_gets_return_one_reply_each(redis, python, member):
    python.set("other", {"a": 1})
    redis.call("SET", "k", 1)
    long = member.config.max_key_bytes * "k"
    redis.say(f"GET k\r\nGET {long[:60000]}\r\nGET other\r\nget none\r\n".encode())
    redis.say(b"GET k\r\nMULTI\r\nGET k\r\nGET k\r\nEXEC\r\n")

    assert b"1" == redis.reply()
    assert redis.reply() is None
    assert redis.reply().startswith("-WRONGTYPE")
    assert redis.reply() is None
    assert [b"1", "OK", "QUEUED", "QUEUED"] == [redis.reply() for _ in range(4)]
    assert [b"1", b"1"] == redis.reply()


@pytest.mark.parametrize(("protocol", "null"), [(2, b"$-1\r\n"), (3, b"_\r\n")])
def test_null_is_encoded_in_the_protocol_of_the_connection(redis, protocol, null):
    redis.call("HELLO", protocol)
    redis.ask(b"GET k\r\n", null)
    redis.ask(b"GET k\r\nGET k\r\nSET k 1 XX\r\n", 3 * null)
    redis.ask(b"MGET k\r\n", b"*1\r\n" + null)


def test_a_hash_is_a_dict_to_python_and_keeps_its_ttl(redis, python):
    assert [2, 1] == redis.transact("HSET h a 1 b 2", "EXPIRE h 1000")
    assert 6 == redis.call("HINCRBY", "h", "a", 5)
    assert {b"a": b"6", b"b": b"2"} == python.get("h")
    assert 900 < redis.call("TTL", "h") <= 1000
    assert [2, 0] == redis.transact("HDEL h a b", "EXISTS h")
    python.set("h", {"a": [1]})
    assert redis.call("HSET", "h", "b", 1).startswith("-WRONGTYPE")


@pytest.mark.parametrize("kind", [b"string", b"hash", b"set"])
def test_scan_filters_by_type_with_cursors_that_fit_a_double(redis, kind):
    redis.transact("SET string 1", "HSET hash a 1", "SADD set a")
    cursor, found = redis.call("SCAN", 0, "TYPE", kind)
    while cursor != b"0":
        assert int(cursor) < 2**53
        cursor, page = redis.call("SCAN", cursor, "TYPE", kind)
        found += page

    assert [kind] == found


def test_long_keys_are_distinct_and_can_be_deleted_by_pattern(redis):
    one, two = ("long:" + 50_000 * "ü" + end for end in "12")
    redis.call("MSET", one, 1, two, 2)

    assert [b"1", b"2"] == redis.call("MGET", one, two)
    assert 2 == redis.call("DEL", *redis.call("KEYS", "long:*"))
    assert 0 == redis.call("EXISTS", one, two)


def test_unsupported_features_are_logged_once_and_counted(redis, member, caplog):
    before = member.stats()["gateways"]["unsupported"]
    for name in ("ZADD", "zadd"):
        redis.call(name, "secret", 1, "a")
        redis.call("EVAL", "return 7", 1, "secret")
        redis.call("CLIENT", "MAINT_NOTIFICATIONS", "ON")

    assert before + 4 == member.stats()["gateways"]["unsupported"]
    assert 1 == caplog.text.upper().count("ZADD")
    assert 1 == caplog.text.count(sha1(b"return 7").hexdigest())
    assert "secret" not in caplog.text


@pytest.mark.parametrize(
    ("command", "count"),
    [
        ("HSCAN h 0 COUNT 5 novalues", 1),
        ("HSCAN h 0 MATCH novalues", 0),
        ("SET k new IFEQ old", 1),
        ("SET k IFEQ EX 5", 0),
        ("SUBSCRIBE __keyevent@0__:expired", 1),
        ("PSUBSCRIBE __key*__:*", 1),
        ("SUBSCRIBE __keys", 0),
    ],
)
def test_unsupported_options_and_events_are_counted(redis, member, command, count):
    before = member.stats()["gateways"]["unsupported"]

    redis.call(*command.split())

    assert before + count == member.stats()["gateways"]["unsupported"]


def test_a_script_on_several_keys_is_refused(redis):
    redis.call("MSET", "a", "me", "b", "me")

    assert "one call for each key" in redis.call("EVALSHA", RELEASE, 2, "a", "b", "me")
    assert 2 == redis.call("DBSIZE")


def test_a_read_inside_a_transaction_is_tracked(redis):
    redis.call("HELLO", 3)
    redis.call("CLIENT", "TRACKING", "ON")

    assert [None, "OK"] == redis.transact("GET k", "SET k 1")
    assert [b"invalidate", [b"k"]] == redis.reply()
