"""Tests that the console's page stays true and usable through failures, awkward names, TLS and sidecars."""

import shlex
from pathlib import Path
from typing import Any

import pytest
from attrs import evolve
from playwright.async_api import Page, expect

from callboard.core.state.commands import CommitHostBatch, CreateHostNamespace, Removal
from callboard.core.state.slot_records import Cause, HandoffSettings, HostRecord
from callboard.core.state.versions import Policy
from callboard.server.replica import Replica
from callboard.transport.identity import ClientIdentity, OperatorIdentity
from harness.cluster.certificates import CertificateAuthority, replica_identity
from harness.cluster.processes import DEADLINE_S, PortLease
from tests.support.browser import find_readability_problems, open_page
from tests.support.replicas import LONG_TIMEOUTS, connect_sidecar, make_report, memory_settings, run_replica

pytestmark = pytest.mark.slow

LONG = "x" * 200
WAIT_MS = DEADLINE_S * 1000
HOLD_REQUESTS = """() => {
  const send = fetch;
  window.fetch = async (...request) => {
    await new Promise((resolve) => (window.release = resolve));
    return (window.fetch = send)(...request);
  };
}"""
"""Holds the next request until `release()`, as if the replica had frozen."""


async def add_host(replica: Replica, name: str, actor_type: str, namespace: str = "default") -> None:
    """Add a member that has no process, and is therefore silent."""
    epoch = await replica.wait_for_leader_epoch()
    if namespace not in replica.state.host_namespaces:
        await epoch.proposer.propose(CreateHostNamespace(namespace, Policy.EXCLUSIVE, 10, LONG_TIMEOUTS))
    host = HostRecord(name, "10.0.0.1:7301", (actor_type,), process="p")
    assert (await epoch.proposer.propose(CommitHostBatch(epoch.number, namespace, (host,)))).succeeded


async def remove_host(replica: Replica, name: str, namespace: str = "default") -> None:
    epoch = await replica.wait_for_leader_epoch()
    removal = Removal(name, replica.state.host_namespaces[namespace].members[name].incarnation, Cause.SILENT)
    now_s = replica.system.clock.wall_ms() // 1000
    await epoch.proposer.propose(CommitHostBatch(epoch.number, namespace, (), (removal,), at_s=now_s))


async def expect_text(page: Page, selector: str, text: str) -> None:
    await expect(page.locator(selector)).to_contain_text(text, timeout=WAIT_MS)


async def find(page: Page, actor_id: str) -> None:
    await page.get_by_label("Find an actor").fill(actor_id)
    await page.keyboard.press("Enter")


async def change_host(page: Page, action: str) -> None:
    await page.locator("#rows").get_by_role("button", name=action, exact=True).click()
    await page.locator("#yes").click()


async def check_layout(page: Page, screenshots: Path) -> None:
    for width in (400, 1280):
        await page.set_viewport_size({"width": width, "height": 800})
        await page.screenshot(path=screenshots.with_name(f"{screenshots.name}-{width}.png"))
        assert await find_readability_problems(page) == []
        assert await page.locator("dialog").evaluate("(dialog) => dialog.scrollWidth <= dialog.clientWidth")


async def test_find_follows_its_actor_and_the_address_keeps_the_namespace(chromium: str) -> None:
    async with run_replica() as replica:
        await add_host(replica, "elsewhere", "Lamp")
        await add_host(replica, "carts", "Cart", "odd")
        address = f"http://127.0.0.1:{replica.healthz_port}/"
        async with open_page(f"{address}#odd", chromium, requests_may_fail=True) as page:
            await find(page, "u2 \u200b")
            await expect_text(page, "#found", r'Cart "u2 \u{200b}" is in slot')
            await add_host(replica, "accounts", "Account", "odd")  # this type becomes the server's default
            await expect_text(page, "#rows", "accounts")
            await page.locator("#map").hover()
            await expect_text(page, "#pointed", "of carts")
            await expect_text(page, "#found", "of carts, which is silent")
            await remove_host(replica, "carts", "odd")
            await expect_text(page, "#found", "is not served: no host of namespace odd hosts actor type Cart")

            await page.get_by_role("link", name="Skip to the hosts").press("Enter")
            await expect(page.locator("#hosts")).to_be_focused()
            await page.reload()
            await expect_text(page, "#rows", "accounts")
            await page.goto(f"{address}#50%")
            await expect_text(page, "#alerts", 'There is no namespace "50%". This is namespace "default".')
            await page.reload()
            await expect_text(page, "#rows", "elsewhere")
            await page.goto(f"{address}#odd")
            await expect_text(page, "#rows", "accounts")
            await expect(page.locator("#alerts")).to_be_empty()


async def test_the_page_says_what_a_drain_does_and_keeps_the_users_place(chromium: str) -> None:
    async with run_replica() as replica:
        for name, actor_type in (("h1", "Cart"), ("h2", "Cart"), ("h3", "Lamp")):
            await add_host(replica, name, actor_type)
        address = f"http://127.0.0.1:{replica.healthz_port}/"
        async with open_page(address, chromium, viewport={"width": 400, "height": 500}) as page:
            await expect_text(page, "#pointed", "slots of Cart")
            await page.get_by_label("Find an actor").fill("alice")
            await add_host(replica, "h4", "Account")  # this type becomes the server's default
            await expect_text(page, "#rows", "h4")
            await page.keyboard.press("Enter")
            await expect_text(page, "#found", 'Cart "alice" is in slot')

            await page.get_by_role("button", name="h3").press("Enter")
            await page.get_by_role("button", name="Drain").press("Enter")
            await expect_text(page, "#consequence", "All hosts of Lamp will be cordoned, draining or leaving: they")
            assert "move to other hosts" not in await page.inner_text("#consequence")
            await page.locator("#yes").press("Enter")
            await expect_text(page, "#rows", "h3draining")
            await expect(page.get_by_role("button", name="h3")).to_be_focused()
            await expect(page.get_by_role("button", name="h3")).to_be_in_viewport(ratio=1)

            await page.get_by_label("Filter").fill("h1")
            await expect(page.locator("#rows tr")).to_have_count(1)
            await page.get_by_label("Filter").fill("")
            await remove_host(replica, "h3")
            await expect_text(page, "#rows", "h3not a member, marked draining")
            await change_host(page, "Uncordon")
            await expect(page.get_by_role("button", name="h3")).to_be_hidden(timeout=WAIT_MS)
            assert not replica.state.host_namespaces["default"].marks


async def test_a_frozen_replica_is_not_live_within_a_lease(chromium: str) -> None:
    async with run_replica() as replica, open_page("about:blank", chromium, bypass_csp=True) as page:
        await page.clock.install()
        await page.goto(f"http://127.0.0.1:{replica.healthz_port}/")
        await expect(page.locator("#live")).to_have_text("Live", timeout=WAIT_MS)
        await page.evaluate(HOLD_REQUESTS)
        await page.wait_for_function("'release' in window")
        await page.clock.run_for(HandoffSettings().lease_ms // 2)
        assert await page.inner_text("h1") == "Not live: the cluster is not answering"
        await page.evaluate("release()")
        await expect(page.locator("#live")).to_have_text("Live", timeout=WAIT_MS)


async def test_an_unreachable_replica_is_reported_until_it_is_back(chromium: str) -> None:
    lease = PortLease(1)
    settings = evolve(memory_settings(), healthz_port=lease.ports[0])
    async with open_page(
        "about:blank", chromium, requests_may_fail=True, viewport={"width": 400, "height": 400}
    ) as page:
        await page.clock.install()
        async with run_replica(settings) as replica:
            await add_host(replica, "h1", "Cart")
            await page.goto(f"http://127.0.0.1:{replica.healthz_port}/")
            await page.get_by_role("button", name="h1").click()
            await change_host(page, "Cordon")
            await expect_text(page, "#outcome", "h1 is cordoned.")
            await page.get_by_role("button", name="Uncordon").wait_for()
        await find(page, "alice")
        await expect_text(page, "#found", 'Cart "alice" cannot be looked up: this replica is unreachable')
        await page.get_by_label("Filter").fill("h")  # renders the old view again
        await expect_text(page, "h1", "Not live: this replica is unreachable")
        assert (await page.title()).startswith("Not live")
        await change_host(page, "Drain")
        await expect_text(page, "#outcome", "Drain h1 may or may not have taken effect: this replica is unreachable")
        await page.clock.fast_forward(60_000)  # past the end of the first notice
        for selector in ("#outcome", "#live"):
            await expect(page.locator(selector)).to_be_in_viewport()
        async with run_replica(settings) as replica:
            await add_host(replica, "h2", "Cart")
            await expect_text(page, "#rows", "h2")
            await expect(page.locator("#outcome")).to_be_hidden()
            await expect(page.locator("#live")).to_have_text("Live")
    lease.release()


async def test_long_names_wrap_and_suggested_commands_are_quoted(chromium: str, tmp_path: Path) -> None:
    awkward = 'o\'Neil  "x" <b>;$(id)'
    async with run_replica() as replica:
        for name in (f"a{LONG}", f"b{LONG}", f"c{LONG}", awkward):
            await add_host(replica, name, f"T{LONG}", f"n{LONG}")
        await add_host(replica, "h1", "Cart", "other")
        await remove_host(replica, f"c{LONG}", f"n{LONG}")
        async with open_page(f"http://127.0.0.1:{replica.healthz_port}/", chromium) as page:
            command = await page.locator("code", has_text="Neil").inner_text()
            assert shlex.split(command) == ["callboard", "remove", awkward, "--namespace", f"n{LONG}"]
            await find(page, LONG)
            await expect_text(page, "#found", "is in slot")
            await page.get_by_role("button", name=f"a{LONG}").click()
            await check_layout(page, tmp_path / "console")
            await page.get_by_role("button", name="Remove").click()
            await check_layout(page, tmp_path / "dialog")
            await page.locator("#yes").press("Enter")
            await expect(page.get_by_role("button", name=f"a{LONG}")).to_be_hidden(timeout=WAIT_MS)
            await expect(page.locator("#hosts")).to_be_focused()
            await check_layout(page, tmp_path / "notice")
            await page.get_by_role("button", name="Dismiss").click()
            await expect(page.locator("#outcome")).to_be_hidden()


async def test_sidecars_can_be_found_but_not_changed(chromium: str, tmp_path: Path) -> None:
    async with (
        run_replica() as replica,
        open_page(f"http://127.0.0.1:{replica.healthz_port}/", chromium, requests_may_fail=True) as page,
    ):
        report = make_report("10.0.0.1:50002", "Cart", f"T{LONG}")
        async with connect_sidecar(replica.grpc_port, report) as sidecar:
            await expect_text(page, "#waiting", "waiting for 10.0.0.1:50002")
            await sidecar.complete_round(report)
            await find(page, "alice")
            await expect_text(page, "#found", 'Cart "alice" is placed on 10.0.0.1:50002')
            await expect_text(page, "h1", "All sidecars have the same table")
            await page.get_by_role("button", name="10.0.0.1:50002").click()
            await expect_text(page, "#rows", "shop")
            await expect(page.locator("#rows button")).to_have_count(1)
            await check_layout(page, tmp_path / "sidecars")
        await expect_text(page, "#found", "is not served")


async def test_with_tls_only_an_operator_can_change_hosts(chromium: str, tmp_path: Path) -> None:
    ca = CertificateAuthority()
    tls = ca.write(tmp_path / "r1", replica_identity("r1"), "127.0.0.1")
    async with run_replica(evolve(memory_settings(), tls=tls)) as replica:
        await add_host(replica, "h1", "Cart")
        origin = f"https://127.0.0.1:{replica.healthz_port}"

        def log_in(identity: ClientIdentity | OperatorIdentity) -> dict[str, Any]:
            files = ca.write(tmp_path / identity.name, identity)
            certificate = {"origin": origin, "certPath": files.certificate, "keyPath": files.key}
            return {"client_certificates": [certificate], "ignore_https_errors": True}  # Chromium lacks the test's CA

        async with open_page(origin, chromium, **log_in(ClientIdentity("default", "guest"))) as guest:
            await find(guest, "alice")
            await expect_text(guest, "#found", "of h1")
            await guest.get_by_role("button", name="h1").click()
            await expect_text(guest, "#rows", "Only operators can change hosts.")
            await expect(guest.locator("#rows button")).to_have_count(1)

            assert guest.context.browser is not None
            operator = await guest.context.browser.new_page(**log_in(OperatorIdentity("ada")))
            await operator.goto(origin)
            await operator.get_by_role("button", name="h1").click()
            await change_host(operator, "Drain")
            await expect_text(guest, "#history", "h1 is draining")
