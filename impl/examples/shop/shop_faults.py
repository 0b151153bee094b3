"""Places orders in the shop under faults, and checks that every piece and every cent is accounted for.

make faults APP=impl/examples/shop/shop_faults.py
"""

import sqlite3
from contextlib import closing

from shop import BOOKINGS, DATABASE, Account, Order, Stock

from callboard.host import scan_state
from callboard.testing import Workload

ARTICLES, CUSTOMERS = ("tea", "rice", "salt"), ("alice", "bob")
PIECES, CENTS, DEPOSIT = 1_000, 250, 400
"""Deposits cover only some of the orders, so that others are refused."""


class Orders(Workload):
    """Customers deposit money and buy articles."""

    actors = (Account, Stock, Order)
    deposited = 0

    async def setup(self) -> None:
        """Create the shop's table, and fill the shelves."""
        with closing(sqlite3.connect(DATABASE)) as database:
            database.execute(BOOKINGS)
        for article in ARTICLES:
            await self.client.actor(Stock, article).deliver(PIECES, CENTS)

    async def step(self, number: int) -> None:
        """Make a deposit, and place an order."""
        customer, article = self.random.choice(CUSTOMERS), self.random.choice(ARTICLES)
        await self.retry(self.client.actor(Account, customer).book, f"receipt {number}", DEPOSIT)
        self.deposited += DEPOSIT
        await self.retry(self.client.actor(Order, str(number)).place, customer, article, self.random.randint(1, 3))

    async def check(self) -> None:
        """Compare the shelves and the balances with the paid orders."""
        orders = [each async for _, each in scan_state(self.store, self.namespace, Order, Order.purchase)]
        assert {each.status for each in orders} <= {"paid", "refused"}, "an order is unfinished"
        paid = [each for each in orders if each.status == "paid"]
        async for article, shelf in scan_state(self.store, self.namespace, Stock, Stock.shelf):
            sold = sum(each.pieces for each in paid if each.article == article)
            assert not shelf.reserved, f"{article} is still reserved"
            assert shelf.pieces + sold == PIECES, f"{shelf.pieces} of {PIECES} pieces of {article} remain, {sold} sold"
        with closing(sqlite3.connect(DATABASE)) as database:
            (balance,) = database.execute("SELECT sum(cents) FROM booking").fetchone()
        expected = self.deposited - CENTS * sum(each.pieces for each in paid)
        assert balance == expected, f"the customers have {balance} cents, not {expected}"
