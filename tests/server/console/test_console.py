"""Tests the web console in a browser and over HTTP, including access control."""

from pathlib import Path
from typing import Any

import aiohttp
import pytest
from attrs import evolve
from playwright.async_api import expect
from prometheus_client import generate_latest

from callboard.cli.dev_server import DEV_HANDOFF
from callboard.core.state.commands import CommitHostBatch, CreateHostNamespace, Removal
from callboard.core.state.slot_records import Cause, HostRecord
from callboard.core.state.versions import Policy
from callboard.host import MemoryStore, OwnedKey, owned
from callboard.server.replica import Replica
from callboard.transport.identity import ClientIdentity, OperatorIdentity
from harness.cluster.certificates import CertificateAuthority
from harness.cluster.processes import run_command
from tests.support.browser import PHONE, find_readability_problems, open_page
from tests.support.cart import Cart
from tests.support.replicas import (
    LONG_TIMEOUTS,
    join,
    make_host,
    memory_settings,
    run_replica,
    run_replica_group,
    until,
)

DESKTOP: dict[str, Any] = {"viewport": {"width": 1280, "height": 900}}


def get_console_url(replica: Replica) -> str:
    return f"http://127.0.0.1:{replica.healthz_port}/"


@pytest.mark.slow
async def test_lookup_and_drain_work_by_keyboard(chromium: str) -> None:
    store = MemoryStore()
    async with (
        run_replica() as replica,
        make_host(replica, "h1", Cart, store=store),
        make_host(replica, "h2", Cart, store=store),
        open_page(get_console_url(replica), chromium, **DESKTOP) as page,
    ):
        await page.get_by_role("heading", name="Every slot is served").wait_for()
        await page.get_by_label("Find an actor").fill("alice")
        await page.keyboard.press("Enter")
        await page.get_by_text('Cart "alice" is in slot').wait_for()
        owner = (await page.locator("#found strong").last.inner_text()).strip()
        assert owner in {"h1", "h2"}
        await page.get_by_label("Slot", exact=True).focus()
        await page.keyboard.press("Home")
        await page.get_by_text("Slot 0 of").wait_for()

        await page.get_by_role("button", name=owner).focus()
        await page.keyboard.press("Enter")
        await page.get_by_role("button", name="Drain").focus()
        await page.keyboard.press("Enter")
        await page.get_by_role("heading", name=f"Drain {owner}?").wait_for()
        await page.keyboard.press("Tab")
        await page.keyboard.press("Enter")
        await page.get_by_role("cell", name="drained").wait_for()
        await expect(page.get_by_role("button", name=owner)).to_be_focused()
        await page.locator("#history").get_by_text(f"{owner} is draining").wait_for()
        assert replica.state.host_namespaces["default"].marks[owner].draining

        leader_epoch, lost = (
            await replica.wait_for_leader_epoch(),
            replica.state.host_namespaces["default"].members[owner],
        )
        removal = Removal(owner, lost.incarnation, Cause.SILENT)
        now_s = replica.system.clock.wall_ms() // 1000
        await leader_epoch.proposer.propose(CommitHostBatch(leader_epoch.number, "default", (), (removal,), at_s=now_s))
        replica.rejected.record("10.0.0.9", "its certificate is rejected: certificate has expired")
        await page.locator("#lost").get_by_text(f"{owner} is back").wait_for()
        await page.locator("#lost").get_by_text("r1 rejected 10.0.0.9").wait_for()


@pytest.mark.slow
async def test_first_steps_are_shown_only_until_a_host_has_joined(chromium: str) -> None:
    async with run_replica() as replica, open_page(get_console_url(replica), chromium, **DESKTOP) as page:
        first_steps = page.get_by_role("heading", name="Start your first host")
        await first_steps.wait_for()
        async with make_host(replica, "h1", Cart, store=MemoryStore()):
            await page.get_by_role("heading", name="Every slot is served").wait_for()
        await page.get_by_role("heading", name="No hosts are registered").wait_for()
        assert not await first_steps.is_visible()


@pytest.mark.slow
async def test_the_console_and_lookup_count_owned_keys(chromium: str) -> None:
    @owned("Tenant", keys=["alice", "bob", "broken"])
    async def serve(key: OwnedKey) -> None:
        if key.name != "broken":
            await key.wait_until_leaving()

    async with (
        run_replica() as replica,
        make_host(replica, "h1", serve, store=MemoryStore()),
        open_page(get_console_url(replica), chromium, **DESKTOP) as page,
    ):
        await page.get_by_text("Tenant: 2 owned keys running, 1 waiting to start").wait_for()
        await page.get_by_role("button", name="h1").click()
        await page.locator("#rows").get_by_text("2 owned keys running").wait_for()
        found = await run_command("lookup", "Tenant", "alice", f"--address=127.0.0.1:{replica.grpc_port}")
        assert "2 running, 1 waiting to start" in found.stdout


@pytest.mark.slow
async def test_manual_actor_move_appears_in_console_and_metrics(chromium: str) -> None:
    store = MemoryStore()
    async with (
        run_replica() as replica,
        make_host(replica, "h1", Cart, store=store) as host,
        make_host(replica, "h2", Cart, store=store),
    ):
        address = f"--address=127.0.0.1:{replica.grpc_port}"
        changed = await run_command("namespace", "set", "default", "--balance=cpu", address)
        assert changed.stdout == "namespace default has balance mode cpu\n"
        assert " cpu " in (await run_command("namespace", "list", address)).stdout
        owner = host.client.owner("Cart", "alice")
        giver, taker = ("h1", "h2") if owner and owner.name == "h1" else ("h2", "h1")
        moved = await run_command("move", "Cart", "alice", "--to", taker, address)
        assert f"Cart/alice is moving to {taker}, with its whole slot" in moved.stdout
        assert b'swaps_total{cause="operator",namespace="default"} 1.0' in generate_latest(replica.metrics.registry)
        async with open_page(get_console_url(replica), chromium, **DESKTOP) as page:
            await page.get_by_text("balancing keys and CPU time").wait_for()
            await page.get_by_text(f"of Cart moved from {giver} to {taker}: an operator moved 'alice'").wait_for()


@pytest.mark.slow
async def test_old_load_figures_are_shown_with_their_age(chromium: str) -> None:
    async with run_replica() as replica:
        leader_epoch = await replica.wait_for_leader_epoch()
        await leader_epoch.proposer.propose(CreateHostNamespace("default", Policy.EXCLUSIVE, 10, DEV_HANDOFF))
        async with (
            make_host(replica, "h1", Cart, store=MemoryStore()),
            open_page(get_console_url(replica), chromium, **DESKTOP) as page,
        ):
            await page.get_by_text("Actors, turns, keys and cores are up to").wait_for()
            assert await find_readability_problems(page) == []


@pytest.mark.slow
async def test_hundreds_of_hosts_render_on_desktop_and_phone(chromium: str) -> None:
    async with run_replica() as replica:
        leader_epoch = await replica.wait_for_leader_epoch()
        await leader_epoch.proposer.propose(CreateHostNamespace("default", Policy.EVENTUAL, 10, LONG_TIMEOUTS))
        former = HostRecord("shop-1", "shop-1:7301", ("Former",), process="earlier")
        await leader_epoch.proposer.propose(CommitHostBatch(leader_epoch.number, "default", (former,)))
        await join(replica, *(f"shop-{number}" for number in range(1, 301)), namespace="default")
        for options in (DESKTOP, {**PHONE, "color_scheme": "dark"}):
            async with open_page(get_console_url(replica), chromium, **options) as page:
                await page.get_by_text("300 hosts, 2 actor types, policy eventual, table version 3").wait_for()
                assert await page.locator("#actor-types option").last.inner_text() == "Former (no host)"
                assert await page.locator("#rows tr").count() == 100
                await page.get_by_label("Filter").fill("shop-277")
                await page.get_by_role("button", name="shop-277").click()
                await page.get_by_text("shop-277:7301").wait_for()
                assert await find_readability_problems(page) == []


async def post_request(
    address: str, method: str, request: dict[str, Any], headers: dict[str, str] | None = None, tls: Any = None
) -> tuple[int, str]:
    connector = aiohttp.TCPConnector(ssl=tls if tls is not None else True)
    async with aiohttp.ClientSession(connector=connector) as session:
        usual = {"Origin": address.rstrip("/")}
        url = f"{address}console/{method}"
        async with session.post(url, json=request, headers=usual if headers is None else headers) as reply:
            return reply.status, await reply.text()


@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"Origin": "https://shop.example"},
        {"Origin": "null"},
        {"Origin": "http://shop.example", "Host": "shop.example"},
        {"Origin": "http://["},
        {"Origin": "http://[", "Host": "["},
    ],
    ids=["no origin", "another site", "hidden origin", "another site's name for this address", "no address", "no host"],
)
async def test_cross_origin_requests_are_rejected(headers: dict[str, str]) -> None:
    async with run_replica() as replica, make_host(replica, "h1", Cart, store=MemoryStore()):
        fields = {"namespace": "default", "host": "h1"}
        assert (await post_request(get_console_url(replica), "state", {}))[0] == 200
        for method in ("RemoveHost", "state"):
            assert (await post_request(get_console_url(replica), method, fields, headers))[0] == 403
        assert "h1" in replica.state.host_namespaces["default"].members


@pytest.mark.parametrize("forwarded", [{"Host": "console.example"}, {}], ids=["keeps the host", "rewrites the host"])
async def test_a_reverse_proxy_is_told_why_it_is_rejected(forwarded: dict[str, str]) -> None:
    async with run_replica() as replica:
        headers = {"Origin": "https://console.example", **forwarded}
        status, text = await post_request(get_console_url(replica), "state", {}, headers)
        assert status == 403
        assert "console.example" in text
        assert "reverse proxy" in text


async def test_advertised_name_is_case_insensitive() -> None:
    """The console must accept its advertised host name in lower case, because browsers send host names that way."""
    async with run_replica(evolve(memory_settings(), advertise_host="Placement.Example")) as replica:
        headers = {"Origin": "http://placement.example", "Host": "placement.example"}
        assert (await post_request(get_console_url(replica), "state", {}, headers))[0] == 200


@pytest.mark.slow
async def test_replicas_forward_the_browser_identity_to_the_leader(tmp_path: Path) -> None:
    ca = CertificateAuthority()

    async with run_replica_group(tmp_path, ca) as replicas:
        leader = next(replica for replica in replicas if replica.leads())
        follower = next(replica for replica in replicas if not replica.leads())
        address = f"https://127.0.0.1:{follower.healthz_port}/"
        await until(lambda: follower.group.leader_id() == leader.settings.replica_id, "the follower knows the leader")
        host = {"namespace": "default", "host": "h1"}
        for identity, is_operator in ((OperatorIdentity("ops"), True), (ClientIdentity("shop", "guest"), False)):
            tls = ca.context(tmp_path / identity.name, identity)
            status, text = await post_request(address, "state", {}, tls=tls)
            assert status == 200
            assert f'"operator":{str(is_operator).lower()}' in text
            assert f'"seen_by":"{leader.settings.replica_id}"' in text
            status, text = await post_request(address, "RemoveHost", host, tls=tls)
            assert (status, "for operators" in text) == ((404, False) if is_operator else (403, True))
        assert (await post_request(address, "state", {}, tls=ca.context(tmp_path)))[0] == 403
        async with aiohttp.request("GET", f"{address}healthz", ssl=ca.context(tmp_path)) as probe:
            assert probe.status == 200, "a health probe without a client certificate was rejected"


async def test_malformed_requests_are_rejected_with_the_cause() -> None:
    requests = [
        ("state", b'{"a":' + b"[" * 5000, "the request is not a JSON object"),
        ("state", b'{"namespace": "\xff"}', "the request is not a JSON object"),
        ("state", b'{"namespace": ["a"]}', "must be strings"),
        ("Lookup", b'{"actor_id": "\\ud800"}', "the request is not a JSON object"),
        ("Lookup", b'{"actor_id": 1}', "actor_id"),
        ("MarkHost", b'{"labels": 1}', "labels"),
        ("MarkHost", b'{"labels": {"a": null}}', "labels"),
        ("MarkHost", b'{"weight": 1e300}', "weight"),
        ("MarkHost", b'{"weight": []}', "weight"),
        ("%ff", b"{}", "has no method"),
    ]
    async with run_replica() as replica:
        address = get_console_url(replica)
        headers = {"Origin": address.rstrip("/"), "Content-Type": "application/json"}
        for method, body, cause in requests:
            async with aiohttp.request("POST", f"{address}console/{method}", data=body, headers=headers) as reply:
                assert reply.status in {400, 404}, body
                assert cause in await reply.text()
