"""A value is refused when it is stored, or it reads back equal."""

from __future__ import annotations

import dataclasses
import json
from datetime import UTC, timedelta, timezone
from decimal import Decimal
from functools import cached_property
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread
from typing import NamedTuple
from zoneinfo import ZoneInfo

import pytest
from hypothesis import HealthCheck, assume, given, settings
from hypothesis import strategies as st

from meshcache.codec.keys import encode_key
from meshcache.codec.types import register
from meshcache.errors import SerializationError
from meshcache.testing import isolated
from tests.codec.test_generated import registry, round_trips  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow

pydantic = pytest.importorskip("pydantic")
np = pytest.importorskip("numpy")
pd = pytest.importorskip("pandas")
pa = pytest.importorskip("pyarrow")

examples = settings(
    max_examples=5 * settings().max_examples,
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)


@pytest.fixture
def cache():
    with isolated(strict=True) as node:
        yield node.cache("c", copy=True)


def read_back(cache, value):
    """Return what a reader gets, in a list that is empty if `set` refuses the value."""
    try:
        cache.set("key", value)
    except SerializationError:
        return []
    return [cache.get("key", "a miss"), *round_trips(value)]


# --- records -----------------------------------------------------------------------


class Rated:
    @cached_property
    def rating(self):
        return None


@dataclasses.dataclass
class Tea(Rated):
    name: str


class Pair(NamedTuple):
    name: str
    size: int = 1


class RatedPair(Rated, Pair):
    pass


class Label(Rated, str):  # noqa: SLOT000
    pass


class Model(Rated, pydantic.BaseModel, frozen=True):
    name: str


class OpenModel(Model, extra="allow"):
    _note: object = None


class SlottedModel(Model):
    __slots__ = ("other",)


class Root(Rated, pydantic.RootModel[str]):
    pass


RECORDS = {
    Tea: Tea,
    RatedPair: RatedPair,
    Label: Label,
    Root: Root,
    **{
        cls: lambda name, cls=cls: cls(name=name, more=1)
        for cls in (Model, OpenModel, SlottedModel)
    },
}
NAMES = "rating", "other", "_request_id"
states = st.dictionaries(
    st.sampled_from(NAMES),
    st.none() | st.integers() | st.tuples(st.text()) | st.builds(object),
)


@examples
@given(cls=st.sampled_from([*RECORDS]), state=states)
def test_a_record_with_extra_state_is_refused_or_equal(cache, cls, state):
    if cls not in {RatedPair, Label}:
        register(cls)
    record = RECORDS[cls]("green")
    for name, value in state.items():
        object.__setattr__(record, name, value)

    copies = read_back(cache, record)

    for copy in copies:
        assert (cls, record, vars(record)) == (type(copy), copy, vars(copy))
        assert state == {name: getattr(copy, name) for name in state}
    is_plain = all(type(value) is not object for value in state.values())
    assert copies or not is_plain or state.keys() - {"rating"}


@pytest.mark.parametrize("cls", [Model, RatedPair])
def test_reading_a_cached_property_does_not_change_a_key(cls):
    record = RECORDS[cls]("green")
    before = encode_key(record)

    assert record.rating is None
    assert before == encode_key(record)


@dataclasses.dataclass
class Shelf:
    @cached_property
    def best(self) -> Tea:
        return Tea("fallback")


def test_the_class_of_a_cached_property_needs_no_registration(cache):
    @cache.memoize
    def load() -> Shelf:
        shelf = Shelf()
        shelf.best = Tea("green")
        return shelf

    assert [Tea("green")] * 2 == [load().best, load().best]
    assert 1 == load.cache_info().hits


# --- frames and tables -------------------------------------------------------------

ZONES = [
    *(None, UTC, timezone(timedelta(hours=5, minutes=45)), "dateutil/Europe/London"),
    *map(ZoneInfo, ["Europe/Berlin", "America/Sao_Paulo", "Australia/Lord_Howe"]),
    ZoneInfo("Pacific/Apia"),
]
STARTS = (
    "1890-01-01",
    "2011-12-28",
    "2017-10-13",
    "2021-03-26 02:30",
    "2021-10-29 02:30",
)
FREQUENCIES = "D", "2D", "-1D", "h", "24h", "30min", "B", "W", "MS", "ME", "bh", "QE"
CHANGES = [
    lambda index, _: index,
    lambda index, _: index[::-2],
    lambda index, _: index + pd.Timedelta(hours=23),
    lambda index, _: index + pd.Timedelta(days=2),
    lambda index, _: index.shift(2),
    lambda index, _: pd.Series(1, index).resample("D").sum().index,
    lambda index, _: index - index[0],
    lambda index, _: index.as_unit("s"),
    lambda index, _: index.insert(1, pd.NaT),
    lambda index, _: index.union(index.shift(3)),
    lambda index, zone: index.tz_convert(zone),
    lambda index, zone: index.tz_localize(None).tz_localize(zone),
    lambda index, _: pd.CategoricalIndex(index),
    lambda index, _: pd.IntervalIndex.from_breaks(index),
    lambda index, _: pd.MultiIndex.from_product([index, ["a", "b"]]),
]


@st.composite
def indexes(draw):
    zones, changes = st.sampled_from(ZONES), st.sampled_from(CHANGES)
    start, freq = draw(st.sampled_from(STARTS)), draw(st.sampled_from(FREQUENCIES))
    periods, zone = draw(st.integers(0, 6)), draw(zones)
    steps = draw(st.lists(st.tuples(changes, zones), max_size=2))
    try:
        index = pd.date_range(
            start, periods=periods, freq=freq, tz=zone, nonexistent="shift_forward"
        )
        for change, other in steps:
            index = change(index, other)
    except Exception:  # noqa: BLE001 - pandas has no such index
        assume(False)
    return index


@pytest.mark.filterwarnings("ignore")
@examples
@given(index=indexes())
def test_a_frame_with_a_generated_index_is_refused_or_equal(cache, index):
    frame = pd.DataFrame({"n": range(len(index)), "at": index.to_flat_index()}, index)

    for copy in read_back(cache, frame):
        pd.testing.assert_frame_equal(frame, copy, check_exact=True)


def test_an_index_that_breaks_its_frequency_is_refused(cache):
    days = pd.date_range("2017-10-13", periods=4, tz="America/Lima")
    days.asi8[-1] += days.asi8[-1] - days.asi8[0]

    with pytest.raises(SerializationError, match="set its freq to None"):
        cache.set("key", days)


@pytest.mark.parametrize("rows", [1, 20_000])
@pytest.mark.parametrize(
    "make",
    [
        lambda n: pa.array([1] * n).view(pa.date64()),
        lambda n: pa.array([86_400] * n, pa.int32()).view(pa.time32("s")),
        lambda n: pa.array([b"\xff"] * n).view(pa.string()),
        lambda n: pa.array([Decimal(999)] * n).view(pa.decimal128(1)),
    ],
)
def test_a_table_that_readers_reject_is_refused(cache, make, rows):
    with pytest.raises(SerializationError, match="Arrow data is not valid"):
        cache.set("key", pa.table({"a": make(rows)}))


def test_a_frame_from_parquet_keeps_its_list_columns(cache, tmp_path):
    columns = {
        "words": [["a", None], [], None],
        "numbers": [[1, 2], [3], []],
        "nested": [[["a"], ["b"]], [[]], None],
        "structs": [[{"tags": ["a"]}], [], None],
    }
    pd.DataFrame(columns).to_parquet(tmp_path / "file")
    frame = pd.read_parquet(tmp_path / "file")
    cache.set("key", frame)

    assert repr(frame.to_dict()) == repr(cache.get("key").to_dict())


@pytest.mark.parametrize("shape", [(), (0, 2), (2, 3)])
def test_an_array_of_objects_keeps_its_shape(cache, shape):
    array = np.empty(shape, object, order="F")
    for position in np.ndindex(shape):
        array[position] = list(position)
    cache.set("key", array)

    assert repr(array) == repr(cache.get("key"))


# --- the classes of libraries ------------------------------------------------------

MESSAGE = {"role": "assistant", "content": '{"name":"tea"}', "unknown": [1]}
TEXT = {"type": "output_text", "text": '{"name":"tea"}', "annotations": []}
ANSWERS = {
    "/chat/completions": {
        "id": "1",
        "choices": [{"index": 0, "finish_reason": "stop", "message": MESSAGE}],
    },
    "/embeddings": {"data": [{"index": 0, "embedding": [0.5]}]},
    "/responses": {"id": "1", "output": [{"type": "message", "content": [TEXT]}]},
    "/v1/messages": {
        "id": "1",
        "content": [
            {"type": "text", "text": '{"name":"tea"}'},
            {"type": "tool_use", "id": "2", "name": "brew", "input": {"cups": 2}},
        ],
        "usage": {"input_tokens": 1, "output_tokens": 2},
    },
}


class Drink(pydantic.BaseModel):
    name: str


@pytest.fixture
def url():
    """The address of a mock of both vendors' APIs."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("X-Request-Id", "request-1")
            self.send_header("Request-Id", "request-1")
            self.end_headers()
            self.wfile.write(json.dumps(ANSWERS[self.path]).encode())

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, args=[0.01]).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def check_answer(cache, hint, call, **arguments):
    def ask():
        return call(model="m", **arguments)

    ask.__annotations__["return"] = hint
    cached = cache.memoize(name=call.__qualname__, identity="code")(ask)
    first, second = cached(), cached()

    assert 1 == cached.cache_info().hits
    assert first == second
    assert first is not second
    assert "request-1" == second._request_id


def test_answers_of_openai_are_cached(cache, url):
    openai = pytest.importorskip("openai")
    http = openai.DefaultHttpxClient(trust_env=False)
    with openai.OpenAI(api_key="unused", base_url=url, http_client=http) as client:
        chat, answers, types = client.chat.completions, client.responses, openai.types
        check_answer(cache, types.chat.ChatCompletion, chat.create, messages=[])
        check_answer(cache, types.responses.Response, answers.create)
        embed = client.embeddings.create
        check_answer(cache, types.CreateEmbeddingResponse, embed, input="a")
        hint = types.chat.ParsedChatCompletion[Drink]
        check_answer(cache, hint, chat.parse, messages=[], response_format=Drink)
        hint = types.responses.ParsedResponse[Drink]
        check_answer(cache, hint, answers.parse, text_format=Drink)


@pytest.mark.release
def test_answers_of_anthropic_are_cached(cache, url):
    anthropic = pytest.importorskip("anthropic")
    http = anthropic.DefaultHttpxClient(trust_env=False)
    with anthropic.Anthropic(api_key="no", base_url=url, http_client=http) as client:
        messages, asked = client.messages, {"messages": [], "max_tokens": 1}
        check_answer(cache, anthropic.types.Message, messages.create, **asked)
        hint = anthropic.types.ParsedMessage[Drink]
        check_answer(cache, hint, messages.parse, output_format=Drink, **asked)
