"""SQLModel rows as results. A row whose session has closed is the oracle."""

import pytest

from meshcache.errors import SerializationError
from meshcache.testing import isolated

pytestmark = pytest.mark.slow

sql = pytest.importorskip("sqlmodel")
orm = pytest.importorskip("sqlalchemy.orm")


class Team(sql.SQLModel, table=True):
    id: int | None = sql.Field(default=None, primary_key=True)
    name: str
    players: list["Player"] = sql.Relationship(back_populates="team")


class Player(sql.SQLModel, table=True):
    id: int | None = sql.Field(default=None, primary_key=True)
    team_id: int | None = sql.Field(default=None, foreign_key="team.id")
    team: Team | None = sql.Relationship(back_populates="players")


@pytest.fixture
def session():
    engine = sql.create_engine("sqlite://")
    sql.SQLModel.metadata.create_all(engine)
    with sql.Session(engine) as session:
        session.add(Team(name="red", players=[Player(), Player()]))
        session.commit()
        session.expunge_all()
        yield session
    engine.dispose()


def read_hit(load):
    def team() -> Team:
        return load()

    with isolated(strict=True) as node:
        cached = node.cache("c").memoize(name="team", identity="code")(team)
        first, second = cached(), cached()
        assert 1 == cached.cache_info().hits
    assert first == second
    assert first is not second
    return second


def test_a_row_keeps_its_loaded_relationships_and_its_identity(session):
    query = sql.select(Team).options(orm.selectinload(Team.players))
    team = read_hit(lambda: session.exec(query).one())
    session.close()

    assert [1, 2] == [player.id for player in team.players]
    team.name = "blue"
    team.players.append(Player())
    session.add(team)
    session.commit()
    assert ["blue"] == session.exec(sql.select(Team.name)).all()
    assert [1, 1, 1] == session.exec(sql.select(Player.team_id)).all()


def test_a_relationship_that_was_not_loaded_does_not_look_empty(session):
    team = read_hit(lambda: session.get(Team, 1))

    with pytest.raises(orm.exc.DetachedInstanceError):
        len(team.players)


def test_a_new_row_can_be_inserted(session):
    session.add(read_hit(lambda: Team(name="new")))

    assert ["red", "new"] == session.exec(sql.select(Team.name)).all()


@pytest.mark.parametrize("is_committed", [False, True])
def test_a_changed_or_expired_row_is_refused(session, is_committed):
    team = session.get(Team, 1)
    team.name = "blue"
    if is_committed:
        session.commit()
    # With the SQLAlchemy integration, a session with changes stores no result at all.
    session.expunge(team)

    with pytest.raises(SerializationError, match=r"session\.refresh"):
        read_hit(lambda: team)
