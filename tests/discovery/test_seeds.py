"""Resolving seeds to addresses."""

import pytest

from meshcache.config import Config
from meshcache.discovery.seeds import ADDRESSES_MAX, addresses_of, system_resolver
from meshcache.errors import ConfigError

ZONE = {"mesh": ["10.0.0.1", "10.0.0.2"], "cache-1": ["10.0.0.3"]}


def resolve(name, port):
    if name not in ZONE:
        raise OSError(f"{name} is not known")
    return ZONE[name]


def addresses(*seeds):
    read = Config(seeds=seeds).seeds
    return [address for each in read for address in addresses_of(each, resolve)]


def test_a_number_is_what_it_says():
    assert ["10.0.0.7:1", "[::1]:3"] == addresses("10.0.0.7:1", "[::1]:3")


def test_all_addresses_behind_a_name_are_given_once():
    hosts = ["10.0.0.7", "fd00::1", "10.0.0.7"]
    found = addresses_of("mesh:7946", lambda name, port: hosts)

    assert ["10.0.0.7:7946", "[fd00::1]:7946"] == found


def test_a_name_that_is_not_known_now_may_be_known_later():
    with pytest.raises(OSError, match="gone is not known"):
        addresses("gone:1")


def test_a_name_with_endless_addresses_gives_a_bounded_list():
    def endless(name, port):
        return (f"10.{i >> 16}.{i >> 8 & 255}.{i & 255}" for i in range(10**9))

    assert ADDRESSES_MAX == len(addresses_of("mesh:7946", endless))


def test_the_system_knows_the_local_host():
    found = system_resolver("localhost", 7946)

    assert set(found) & {"127.0.0.1", "::1"}


def test_what_the_system_does_not_know_is_an_os_error():
    # `.invalid` never resolves (RFC 6761), whatever the name server.
    with pytest.raises(OSError):  # noqa: PT011 - its text is the system's own
        system_resolver("x" * 63 + ".invalid", 7946)


def test_a_name_is_looked_up_with_or_without_a_scheme():
    assert ["10.0.0.3:1"] == addresses("cache-1:1") == addresses("dns://cache-1:1")


def test_a_number_is_not_looked_up_even_with_a_scheme():
    assert ["10.0.0.9:1"] == addresses("dns://10.0.0.9:1")


def test_a_function_may_return_all_kinds_of_seeds():
    def find():
        return {"[0::1]:1", "dns://mesh:2"}

    assert ["10.0.0.1:2", "10.0.0.2:2", "[::1]:1"] == sorted(addresses(find))


def test_a_function_is_called_each_time():
    answers = iter([["10.0.0.7:1"], ["10.0.0.8:1"]])

    def find():
        return next(answers)

    assert ["10.0.0.7:1"] == addresses_of(find)
    assert ["10.0.0.8:1"] == addresses_of(find)


def test_a_function_that_returns_one_string_meant_one_seed():
    assert ["10.0.0.7:1"] == addresses(lambda: "10.0.0.7:1")


def test_one_address_is_given_once():
    assert ["10.0.0.3:1"] == addresses(lambda: ["cache-1:1", "10.0.0.3:1"])


@pytest.mark.parametrize(
    ("item", "reason"),
    [
        ("10.0.0.7:x", "'10.0.0.7:x' is not a valid seed: the port"),
        (7946, "7946, which is not a string"),
        (["a:1"], r"\['a:1'\], which is not a string"),
    ],
)
def test_a_bad_item_is_named_with_the_function_that_returned_it(item, reason):
    def find_peers():
        return ["10.0.0.7:1", item]

    with pytest.raises(ConfigError, match=rf"find_peers\(\) returned {reason}"):
        addresses_of(find_peers)


def test_whatever_a_function_raises_is_an_os_error_with_its_cause():
    def find_peers():
        yield "10.0.0.7:1"
        raise KeyError("region")

    with pytest.raises(OSError, match=r"find_peers\(\) raised KeyError") as caught:
        addresses_of(find_peers)

    assert isinstance(caught.value.__cause__, KeyError)


def test_a_function_that_returns_nothing_iterable_is_told_so():
    with pytest.raises(OSError, match="raised TypeError"):
        addresses_of(lambda: None)


@pytest.mark.parametrize(
    "error", [ConnectionError("api is down"), ConfigError("no key")]
)
def test_errors_of_the_contract_pass_as_they_are(error):
    def find_peers():
        raise error

    with pytest.raises(type(error)) as caught:
        addresses_of(find_peers)

    assert error is caught.value


def test_one_name_that_fails_does_not_hide_the_others():
    assert ["10.0.0.3:1"] == addresses(lambda: ["gone:1", "cache-1:1"])


def test_names_that_all_fail_are_an_os_error():
    with pytest.raises(OSError, match="gone is not known"):
        addresses(lambda: ["gone:1"])


def test_an_endless_answer_is_cut_short():
    def endless():
        return (f"10.0.0.7:{port % 60_000 + 1}" for port in range(10**9))

    found = addresses_of(endless)

    assert ADDRESSES_MAX == len(found)


def test_a_callable_without_a_name_is_shown_as_it_is():
    class Finder:
        def __call__(self):
            return [1]

        def __repr__(self):
            return "<finder>"

    with pytest.raises(ConfigError, match=r"<finder>\(\) returned 1"):
        addresses_of(Finder())
