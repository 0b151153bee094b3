"""Install the manifests on Kubernetes. Then, under load, roll the replicas and the hosts, and replace a lost volume.

The test uses only the context that you name, in a new namespace that it deletes afterwards. The cluster needs three
nodes, a default storage class, cert-manager with its CSI driver, and an image built from impl/deploy/Containerfile.
"""

import json
import secrets
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import click
import yaml

from harness.cluster.processes import REPOSITORY
from harness.cluster.programs import find_program
from harness.deployments.network import caller
from harness.deployments.network.history import CheckError, History

CONTEXT_VARIABLE = "CALLBOARD_KUBE_CONTEXT"
MANIFESTS = REPOSITORY / "impl" / "deploy" / "kubernetes"
OUTPUT = REPOSITORY / ".build" / "kubernetes"
WAIT_S = 600
REPLICAS, HOSTS, OPERATOR = "statefulset/callboard-a", "deployment/shop", "deployment/callboard-operator"
LOST = "callboard-a-2"


def write_manifests(directory: Path, image: str) -> None:
    """Copy the manifests, set the image, and add the hosts and the load. Monitoring is left out."""
    shutil.copytree(MANIFESTS, directory)
    shutil.copy(Path(__file__).with_name("load.yaml"), directory)
    shutil.copy(caller.__file__, directory)
    file = directory / "kustomization.yaml"
    base = yaml.safe_load(file.read_text())
    name, _, tag = image.rpartition(":")
    base["images"] = [{"name": each, "newName": name, "newTag": tag} for each in ("callboard", "registry.example/shop")]
    base["resources"] = [*(each for each in base["resources"] if each != "monitoring.yaml"), "hosts.yaml", "load.yaml"]
    base["configMapGenerator"].append({"name": "programs", "files": ["host.py", "caller.py"]})
    pod = "/spec/template/spec"
    changes = [
        {"op": "add", "path": f"{pod}/volumes/-", "value": {"name": "programs", "configMap": {"name": "programs"}}},
        {"op": "add", "path": f"{pod}/containers/0/volumeMounts/-", "value": {"name": "programs", "mountPath": "/app"}},
    ]
    base["patches"] = [{"target": {"kind": "Deployment", "name": "shop"}, "patch": json.dumps(changes)}]
    base["replicas"] = [{"name": "callboard-operator", "count": 1}]
    file.write_text(yaml.safe_dump(base))


class Installation:
    """One namespace of a Kubernetes cluster."""

    def __init__(self, context: str, namespace: str) -> None:
        program = find_program("kubectl", "see https://kubernetes.io/docs/tasks/tools/")
        self._command = [program, f"--context={context}", f"--namespace={namespace}"]

    def kubectl(self, *arguments: str, data: bytes = b"") -> bytes:
        """Run kubectl with `data` as its input, and return its output. Raises CheckError if it fails."""
        done = subprocess.run(
            [*self._command, *arguments], input=data, capture_output=True, timeout=2 * WAIT_S, check=False
        )
        if done.returncode:
            raise CheckError(f"kubectl {' '.join(arguments)}:\n{(done.stdout + done.stderr).decode(errors='replace')}")
        return done.stdout

    def operate(self, *command: str) -> bytes:
        """Run a command in the operator's pod."""
        return self.kubectl("exec", OPERATOR, "--", *command)

    def wait_rollout(self, *workloads: str) -> None:
        """Wait until all pods are up to date and available."""
        for each in workloads:
            self.kubectl("rollout", "status", each, f"--timeout={WAIT_S}s")

    def read_history(self) -> History:
        """Return all calls so far."""
        return History.parse(self.kubectl("logs", "caller").decode())

    def wait_serving(self) -> float:
        """Wait until every actor has answered again, and return the time on the caller's clock."""
        since_s = self.read_history().end_s
        wait(lambda: self.read_history().serves_all(since_s), "all actors answer")
        return self.read_history().end_s

    @contextmanager
    def step(self, title: str) -> Iterator[None]:
        """Check the calls during a block."""
        click.echo(title)
        since_s = self.wait_serving()
        yield
        until_s = self.wait_serving()
        click.echo(f"  {until_s - since_s:.0f} s: {self.read_history().check(since_s, until_s)}")

    def replace_volume(self) -> None:
        """Follow "Replace a lost volume" in the guide."""
        self.kubectl("delete", "pvc", f"data-{LOST}", "--wait=false")
        self.kubectl("delete", "pod", LOST)
        self._wait_running()
        self.operate("callboard", "replica", "replace", LOST, "ticket")
        ticket = self.operate("cat", "ticket")
        self.kubectl("exec", "-i", LOST, "-c", "callboard", "--", "sh", "-c", "cat > /data/ticket", data=ticket)
        self.operate("rm", "ticket")
        self.kubectl("delete", "pod", LOST)
        self._wait_running()
        self.kubectl("wait", "--for=condition=Ready", f"pod/{LOST}", f"--timeout={WAIT_S}s")

    def _wait_running(self) -> None:
        phase = ("get", "pod", LOST, "--ignore-not-found", "--output=jsonpath={.status.phase}")
        wait(lambda: self.kubectl(*phase) == b"Running", f"{LOST} runs")

    def save_logs(self) -> None:
        """Write the events and each pod's log into OUTPUT."""
        (OUTPUT / "events.log").write_bytes(self.kubectl("get", "pods,events", "--output=wide"))
        for pod in self.kubectl("get", "pods", "--output=name").decode().split():
            with suppress(CheckError):  # it has not started
                (OUTPUT / f"{pod.partition('/')[2]}.log").write_bytes(self.kubectl("logs", pod))


def wait(condition: Callable[[], bool], what: str) -> None:
    """Poll until a condition holds, or raise CheckError."""
    deadline_s = time.monotonic() + WAIT_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise CheckError(f"timed out after {WAIT_S} s waiting for: {what}")
        time.sleep(2)


def run_procedures(cluster: Installation, manifests: Path) -> None:
    """Run the guide's procedures. Raises CheckError if one fails, or the calls show a problem."""
    click.echo("Installing")
    cluster.kubectl("apply", "--kustomize", str(manifests))
    cluster.wait_rollout(REPLICAS, HOSTS, OPERATOR)
    cluster.kubectl("wait", "--for=condition=Ready", "pod/caller", f"--timeout={WAIT_S}s")
    with cluster.step("Rolling the replicas, to add --await-restore"):
        file = manifests / "replicas.yaml"
        file.write_text(file.read_text().replace("# - --await-restore", "- --await-restore"))
        cluster.kubectl("apply", "--kustomize", str(manifests))
        cluster.wait_rollout(REPLICAS)
    with cluster.step("Rolling the hosts"):
        cluster.kubectl("rollout", "restart", HOSTS)
        cluster.wait_rollout(HOSTS)
    with cluster.step(f"Replacing the volume of {LOST}"):
        cluster.replace_volume()
    cluster.operate("callboard", "backup", "test.backup")
    click.echo(cluster.operate("callboard", "doctor").decode(), nl=False)


@click.command(help=__doc__)
@click.option("--context", envvar=CONTEXT_VARIABLE, show_envvar=True, help="The kubectl context. Required.")
@click.option(
    "--image",
    envvar="CALLBOARD_KUBE_IMAGE",
    show_envvar=True,
    default="callboard:test",
    show_default=True,
    help="NAME:TAG",
)
def main(context: str | None, image: str) -> None:
    """Run the test."""
    if not context:
        raise click.UsageError(f"name a context with --context or {CONTEXT_VARIABLE}: the current one is never used")
    shutil.rmtree(OUTPUT, ignore_errors=True)
    write_manifests(OUTPUT / "manifests", image)
    namespace = f"callboard-test-{secrets.token_hex(3)}"
    cluster = Installation(context, namespace)
    cluster.kubectl("create", "namespace", namespace)
    click.echo(f"Namespace {namespace}; logs go to .build/kubernetes")
    try:
        cluster.kubectl("label", "namespace", namespace, "pod-security.kubernetes.io/enforce=restricted")
        wait(lambda: bool(cluster.kubectl("get", "serviceaccount", "default", "--ignore-not-found")), "its account")
        run_procedures(cluster, OUTPUT / "manifests")
    finally:
        with suppress(CheckError):  # the cluster may be unreachable, and the first error explains more
            cluster.save_logs()
        cluster.kubectl("delete", "namespace", namespace, "--wait=false")
    click.echo("No write was lost or repeated.")


if __name__ == "__main__":
    main()
