"""A real PostgreSQL server on loopback, for state store tests. It exits with its parent process.

PostgreSQL cannot run as root, so root starts it as an unprivileged user in a separate directory.
"""

import os
import pwd
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Self

from harness.cluster.processes import DEADLINE_S, HOST, PortLease, Process, ProcessError
from harness.cluster.programs import MissingProgramError, find_program, suggest_package

INSTALLED = Path("/usr/lib/postgresql")
UNPRIVILEGED = ("postgres", "nobody")
SETTINGS = {"listen_addresses": HOST, "unix_socket_directories": "", "fsync": "off", "ssl": "off", "autovacuum": "off"}


def find_postgres() -> Path:
    """Return the directory of the PostgreSQL binaries.

    Raises:
        MissingProgramError: PostgreSQL is not installed.
    """
    on_path = shutil.which("postgres")
    places = [Path(on_path).resolve().parent] if on_path is not None else []
    places += sorted(INSTALLED.glob("*/bin"), key=lambda place: int(place.parent.name), reverse=True)
    for place in places:
        if (place / "postgres").exists() and (place / "initdb").exists():
            return place
    raise MissingProgramError(f"no postgres: {suggest_package('postgresql')}")


class PostgresServer:
    """A context manager that initializes and starts a server, and waits until it accepts connections.

    Args:
        durable: Run with fsync and autovacuum, as in production. Tests are faster without.
    """

    def __init__(self, *, durable: bool = False) -> None:
        self._programs = find_postgres()
        self._lease = PortLease(1)
        self.port = self._lease.ports[0]
        self._directory = Path(tempfile.mkdtemp(prefix="callboard-postgres-"))
        data = str(self._directory / "data")
        settings = SETTINGS | ({"fsync": "on", "autovacuum": "on"} if durable else {})
        options = [word for name, value in settings.items() for word in ("-c", f"{name}={value}")]
        command = self._build_command("postgres", "-D", data, "-p", str(self.port), *options)
        self._process = Process("PostgreSQL", command, self._directory / "log")
        self._make = ("-D", data, "-A", "trust", "-U", "callboard", "-E", "UTF8", "--locale=C", "--no-sync")
        self._connect = ("-h", HOST, "-p", str(self.port), "-U", "callboard")
        self._databases = 0

    def __enter__(self) -> Self:
        try:
            if os.geteuid() == 0:
                user = _find_unprivileged_user()
                os.chown(self._directory, user.pw_uid, user.pw_gid)
            self._make_data()
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def _make_data(self) -> None:
        self._run("initdb", *self._make)

    def __exit__(self, *_: object) -> None:
        self.stop()
        self._lease.release()
        shutil.rmtree(self._directory, ignore_errors=True)

    def new_database(self) -> str:
        """Create a database and return its DSN."""
        self._databases += 1
        name = f"state_{self._databases}"
        self._run("createdb", *self._connect, name)
        return self.dsn(name)

    def load_dump_of(self, source_dsn: str) -> str:
        """Copy a database of any server into a new one with pg_dump, and return the copy's DSN."""
        dsn = self.new_database()
        file = str(self._directory / "dump")
        self._run("pg_dump", "--format=custom", "--no-sync", f"--file={file}", source_dsn)
        self._run("pg_restore", f"--dbname={dsn}", file)
        return dsn

    def dsn(self, database: str) -> str:
        """Return the DSN of a database."""
        return f"postgresql://callboard@{HOST}:{self.port}/{database}"

    def run_sql(self, *statements: str) -> str:
        """Run each statement in its own transaction in the `postgres` database, and return the output."""
        return self._run("psql", *self._connect, "-XAtq", *(f"--command={each}" for each in statements), "postgres")

    def await_true(self, query: str) -> None:
        """Wait until a query yields true."""
        deadline = time.monotonic() + DEADLINE_S
        while self.run_sql(query) != "t":
            assert time.monotonic() < deadline, f"timed out waiting for: {query}"
            time.sleep(0.02)

    def start(self) -> None:
        """Start the server on its existing data, and wait until it accepts connections."""
        self._process.start()
        self.await_reply(self._process, self.port)

    def await_reply(self, process: Process, port: int) -> None:
        """Wait until a process accepts PostgreSQL connections on `port`."""
        deadline = time.monotonic() + DEADLINE_S
        ready = [str(self._programs / "pg_isready"), "-h", HOST, "-p", str(port), "-U", "callboard", "-d", "postgres"]
        while process.pid and subprocess.run(ready, check=False, cwd="/", stdout=subprocess.DEVNULL).returncode != 0:
            assert time.monotonic() < deadline, f"{process.name} is not responding\n{process.log_tail()}"
            time.sleep(0.02)

    def stop(self) -> None:
        """Stop immediately, without a checkpoint. Committed data survives."""
        self._process.kill(signal.SIGQUIT)

    def _build_command(self, program: str, *arguments: str) -> list[str]:
        return _unprivileged_command(self._programs / program, *arguments)

    def _run(self, program: str, *arguments: str) -> str:
        done = subprocess.run(
            self._build_command(program, *arguments), capture_output=True, text=True, check=False, cwd="/"
        )
        assert done.returncode == 0, f"{program}: {done.stderr.strip()}"
        return done.stdout.strip()


class Clone(PostgresServer):
    """A writable physical copy of `primary`, with its system identifier and timeline. Use it as a context manager."""

    _backup_options: tuple[str, ...] = ()

    def __init__(self, primary: PostgresServer) -> None:
        super().__init__()
        self._primary = primary

    def _make_data(self) -> None:
        options = ("-D", str(self._directory / "data"), "-X", "stream", "-c", "fast", "--no-sync")
        self._run("pg_basebackup", *self._connect, f"--port={self._primary.port}", *self._backup_options, *options)


class Standby(Clone):
    """An asynchronous streaming replica of `primary`. Use it as a context manager."""

    _backup_options = ("--write-recovery-conf",)

    def cut_off(self) -> None:
        """Catch up with the primary, then stop replicating."""
        self.await_true(f"SELECT pg_last_wal_replay_lsn() >= '{self._primary.run_sql('SELECT pg_current_wal_lsn()')}'")
        self.run_sql("ALTER SYSTEM SET primary_conninfo = ''", "SELECT pg_reload_conf()")
        self.await_true("SELECT count(*) = 0 FROM pg_stat_wal_receiver")

    def switch_over(self) -> None:
        """Promote the standby without losing a commit. The old primary keeps running, read-only."""
        self._primary.run_sql("ALTER SYSTEM SET default_transaction_read_only = on", "SELECT pg_reload_conf()")
        self._primary.await_true(
            "SELECT current_setting('default_transaction_read_only')::boolean AND count(*) = 0 FROM pg_stat_activity "
            "WHERE backend_xid IS NOT NULL OR xact_start < pg_conf_load_time()"
        )
        self.cut_off()
        assert self.run_sql("SELECT pg_promote()") == "t", "the standby was not promoted"

    def take_over(self) -> None:
        """Stop the primary and promote the standby onto a new timeline."""
        self._primary.stop()
        assert self.run_sql("SELECT pg_promote()") == "t", "the standby was not promoted"


class PgBouncer:
    """A context manager that runs PgBouncer in transaction mode, with a pool of three connections.

    Args:
        server: The upstream server.
        options: Additional lines for pgbouncer.ini.
    """

    def __init__(self, server: PostgresServer, *options: str) -> None:
        pooler = find_program("pgbouncer", suggest_package("pgbouncer"))
        self._server = server
        self._lease = PortLease(1)
        self._directory = Path(tempfile.mkdtemp(prefix="callboard-pgbouncer-"))
        self._directory.chmod(0o755)
        settings = self._directory / "pgbouncer.ini"
        settings.write_text(
            f"[databases]\n* = host={HOST} port={server.port} user=callboard\n"
            f"[pgbouncer]\nlisten_addr = {HOST}\nlisten_port = {self._lease.ports[0]}\nunix_socket_dir =\n"
            "auth_type = any\npool_mode = transaction\ndefault_pool_size = 3\nmax_client_conn = 100\n"
            + "".join(f"{option}\n" for option in options)
        )
        command = _unprivileged_command(Path(pooler), str(settings))
        self._process = Process("PgBouncer", command, self._directory / "log")

    def dsn(self, dsn: str) -> str:
        """Rewrite a server DSN to connect through the pooler."""
        return dsn.replace(f":{self._server.port}/", f":{self._lease.ports[0]}/")

    def __enter__(self) -> Self:
        self._process.start()
        self._server.await_reply(self._process, self._lease.ports[0])
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._lease.release()
        shutil.rmtree(self._directory, ignore_errors=True)


def _find_unprivileged_user() -> pwd.struct_passwd:
    for name in UNPRIVILEGED:
        try:
            return pwd.getpwnam(name)
        except KeyError:
            continue
    raise ProcessError(f"PostgreSQL cannot run as root; create one of these users: {', '.join(UNPRIVILEGED)}")


def _unprivileged_command(program: Path, *arguments: str) -> list[str]:
    """Return a command line that drops root privileges, if any.

    Changing the user clears the parent-death signal, so the command sets it again.
    """
    command = [str(program), *arguments]
    if os.geteuid() != 0:
        return command
    user = _find_unprivileged_user()
    changed = [f"--reuid={user.pw_uid}", f"--regid={user.pw_gid}", "--clear-groups", "--pdeathsig", "KILL"]
    return [shutil.which("setpriv") or "setpriv", *changed, *command]
