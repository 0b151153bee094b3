"""`callboard actor show` masks the fields that the record of classes knows to be secrets."""

import json
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple, TypedDict

import msgspec
import pytest
from pydantic import BaseModel, Json, RootModel, Secret, SecretBytes, SecretStr

from callboard.host import Actor, SqliteStore, entries, method, persistent
from callboard.host.serialization.secrets import MASK, describe_secrets, mask_secrets, merge_secrets
from callboard.host.serialization.type_hints import build_shape
from callboard.testing import ActorTestCluster
from tests.support.doctor import run


class Login(BaseModel):
    user: str = ""
    password: SecretStr | None = None
    backups: list[Login] = []


class Pair(NamedTuple):
    user: str
    password: SecretBytes


class Row(msgspec.Struct, array_like=True, tag=True):
    user: str
    password: SecretStr


class Renamed(msgspec.Struct, rename="upper"):
    pin: Secret[int]


class Fields(TypedDict):
    items: str
    password: SecretStr


class Keys[Item](BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, Item]
    user: str = ""


class Tokens[Item](TypedDict, extra_items=Item):  # type: ignore[call-arg, misc]
    user: str


class MoreTokens(Tokens[SecretStr]):
    age: int


class Folder(TypedDict, extra_items="Folder | SecretStr"):  # type: ignore[call-arg]
    user: str


@pytest.mark.parametrize(
    ("annotation", "stored", "shown"),
    [
        (SecretStr, "x", MASK),
        (
            Login,
            {"password": None, "backups": [{"password": "x"}]},
            {"password": None, "backups": [{"password": MASK}]},
        ),
        (dict[str, Pair], {"a": ["u", b"x"]}, {"a": ["u", MASK]}),
        (Row | None, ["Row", "u", "x"], ["Row", "u", MASK]),
        (tuple[Renamed, ...], [{"PIN": 1}], [{"PIN": MASK}]),
        (Fields, {"items": "u", "password": "x"}, {"items": "u", "password": MASK}),
        (RootModel[set[SecretStr]], ["x"], [MASK]),
        (list[Keys[SecretStr]], [{"user": "u", "mail": "x"}], [{"user": "u", "mail": MASK}]),
        (Keys[Login], {"mail": {"user": "u", "password": "x"}}, {"mail": {"user": "u", "password": MASK}}),
        (Keys[str], {"mail": "u"}, {"mail": "u"}),
        (MoreTokens, {"user": "u", "age": 1, "mail": "x"}, {"user": "u", "age": 1, "mail": MASK}),
        (Folder, {"user": "u", "mail": "x"}, {"user": "u", "mail": MASK}),
        (dict[SecretStr, int], {"x": 1}, MASK),
        (Json[Login], '{"password": "x"}', MASK),
        (dict[str, str], {"password": "u"}, {"password": "u"}),
    ],
)
def test_secrets_are_found_wherever_they_are_stored(annotation: Any, stored: object, shown: object) -> None:
    assert mask_secrets(stored, describe_secrets({"state": build_shape(annotation)}), "state") == shown


def test_secrets_of_an_earlier_release_stay_masked() -> None:
    old, new = (describe_secrets({"state": build_shape(each)}) for each in (Renamed, Login))
    record = merge_secrets(merge_secrets(old, new), new)
    assert mask_secrets({"PIN": 1, "password": "x"}, record, "state") == {"PIN": MASK, "password": MASK}
    assert len(record["state"]) == 2


class Vault(Actor):
    sends_messages = True
    login = persistent(Login)
    former = entries("former", int, Login)

    @method(idempotent=timedelta(hours=1))
    async def keep(self, login: Login) -> Login:
        self.login = login
        await self.former.put(1, login)
        await self.context.send(Audit, "a", due=timedelta(days=1)).check(login)
        return login


class Audit(Actor):
    @method
    async def check(self, login: Login) -> None: ...


@pytest.mark.slow
async def test_show_masks_secrets_unless_asked(tmp_path: Path) -> None:
    async with ActorTestCluster([Vault, Audit], store=SqliteStore(tmp_path / "state.db")) as cluster:
        await cluster.client.actor(Vault, "a", idempotency_key="k").keep(
            Login(user="ada", password=SecretStr("hunter2"))
        )
    show = ["actor", "show", "Vault", "a", f"--store={tmp_path / 'state.db'}"]
    for options in ([], ["--entries=former"], ["--receipts"], ["--delayed"], ["--output=json"]):
        masked, plain = [(await run(*show, *options, *more)).output for more in ([], ["--show-secrets"])]
        assert ("ada" in masked, MASK in masked, "hunter2" in masked, "hunter2" in plain) == (True, True, False, True)
    assert json.loads(masked)["state"]["password"] == MASK
