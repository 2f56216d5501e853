"""Stands in for the scheduler, the kubelet and cluster DNS, by running each pod's command as a local process.

A pod gets a network namespace with a new address, its environment, its Secrets and volumes, and its user. It can write
only to its volumes. Only readiness is probed, and resource limits, affinity and Service addresses are ignored.
"""

import base64
import itertools
import json
import os
import re
import shlex
import ssl
import subprocess
import threading
import time
import traceback
import urllib.error
import urllib.request
from pathlib import Path

API, TOKEN = "https://127.0.0.1:6443", "tests"
# The address at which pods reach the test.
GATEWAY = "10.0.0.1"
DOCKERFILE = Path(__file__).resolve().parents[2] / "packaging/docker/Dockerfile"
IMAGE_ENV = {"PATH": "/opt:/usr/bin:/usr/sbin", **dict(re.findall(r"(KVORUM_\w+)=(\S+)", DOCKERFILE.read_text()))}
UNVERIFIED = ssl._create_unverified_context()


def api(path, method="GET", body=None):
    """Sends a request to kube-apiserver. Returns None if the object is missing or has been replaced."""
    kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": kind}
    request = urllib.request.Request(API + path, body and json.dumps(body).encode(), headers, method=method)
    try:
        return json.load(urllib.request.urlopen(request, context=UNVERIFIED))
    except urllib.error.HTTPError as error:
        if error.code not in (404, 409):
            raise


def secret(namespace, name):
    data = api(f"/api/v1/namespaces/{namespace}/secrets/{name}")["data"]
    return {key: base64.b64decode(value).decode() for key, value in data.items()}


def spawn(function, *args):
    """Runs a function in a thread. An exception fails the test."""

    def run():
        try:
            function(*args)
        except Exception:
            traceback.print_exc()
            os._exit(1)

    threading.Thread(target=run, daemon=True).start()


class Kubelet:
    def __init__(self, binary):
        self.binary = binary
        # The names of the pods that the test keeps from running, as if they crashed at every start.
        self.broken = set()
        # The running members that have become ready.
        self.up = set()
        # For each member that Kubernetes has stopped, its name and the number of members that were left.
        self.stopped = []
        # The latest pod of each name.
        self.pods = {}
        self.addresses, self.numbers, self.lock = {}, itertools.count(2), threading.Lock()
        Path("hosts").write_text("127.0.0.1 localhost\n")
        network = f"ip link add lan type bridge && ip addr add {GATEWAY}/24 dev lan && ip link set lan up"
        subprocess.run(f"mount --bind hosts /etc/hosts && {network}", shell=True, check=True)
        spawn(self.watch)

    def watch(self):
        seen = set()
        while True:
            for pod in api("/api/v1/pods")["items"]:
                if pod["metadata"]["uid"] not in seen:
                    seen.add(pod["metadata"]["uid"])
                    self.pods[pod["metadata"]["name"]] = new = Pod(self, pod)
                    spawn(new.run)
            time.sleep(0.3)

    def publish(self, host, address):
        """Updates a host name. The file is mounted and being read, so it is overwritten but never truncated."""
        with self.lock, open("hosts", "r+") as hosts:
            self.addresses[host] = address
            lines = "".join(f"{address} {host}\n" for host, address in self.addresses.items())
            hosts.write(f"127.0.0.1 localhost\n{lines}".ljust(2000, "\n"))


class Pod:
    def __init__(self, kubelet, pod):
        self.kubelet, self.metadata, self.spec = kubelet, pod["metadata"], pod["spec"]
        self.name, self.namespace, self.uid = (self.metadata[key] for key in ("name", "namespace", "uid"))
        self.base = f"/api/v1/namespaces/{self.namespace}"
        self.path = f"{self.base}/pods/{self.name}"
        [self.container] = self.spec["containers"]
        self.process = self.address = self.status = None
        self.started, self.probed, self.failures = 0, 0, 0

    def run(self):
        api(f"{self.path}/binding", "POST", {"metadata": {"name": self.name}, "target": {"name": "machine"}})
        while (pod := api(self.path)) and "deletionTimestamp" not in pod["metadata"]:
            self.sync()
            time.sleep(0.3)
        self.kubelet.up.discard(self.name)
        if self.process and self.process.poll() is None:
            self.kubelet.stopped.append((self.name, len(self.kubelet.up)))
            self.process.terminate()
            assert self.process.wait() == 0, f"{self.name} did not shut down cleanly"
        api(self.path, "DELETE", {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}})

    def sync(self):
        if self.name in self.kubelet.broken or self.container["image"].endswith(":missing"):
            if self.process:
                self.process.kill()
                self.process.wait()
            self.process = None
            self.kubelet.up.discard(self.name)
            self.report("Pending", False)
        elif not self.process:
            self.start()
        elif self.process.poll() is not None:
            assert self.spec["restartPolicy"] == "Never", f"{self.name} exited with {self.process.returncode}"
            self.report("Failed" if self.process.returncode else "Succeeded", False)
        elif "readinessProbe" in self.container:
            self.probe(self.container["readinessProbe"])

    def enter(self):
        """Returns the prefix with which a command runs in this pod, as with `kubectl exec`."""
        variables = shlex.join(f"{name}={value}" for name, value in self.environment().items())
        user = "--reuid {runAsUser} --regid {runAsGroup} --groups {fsGroup}".format(**self.spec["securityContext"])
        return f"nsenter --target {self.process.pid} --mount --net --root --wd setpriv {user} env -i {variables}"

    def report(self, phase, ready):
        status = {"phase": phase, "conditions": [{"type": "Ready", "status": str(ready)}]}
        if status != self.status:
            self.status = status
            api(f"{self.path}/status", "PATCH", {"status": status})

    def probe(self, probe):
        if time.monotonic() < self.started + probe.get("initialDelaySeconds", 0):
            return
        was_up = self.name in self.kubelet.up
        if was_up and time.monotonic() < self.probed + probe["periodSeconds"]:
            return
        self.probed, get = time.monotonic(), probe["httpGet"]
        [port] = (it["containerPort"] for it in self.container["ports"] if it["name"] == get["port"])
        url = f"{get['scheme']}://{self.address}:{port}{get['path']}"
        try:
            urllib.request.urlopen(url, timeout=probe["timeoutSeconds"], context=UNVERIFIED).close()
            self.failures = 0
            self.kubelet.up.add(self.name)
        except OSError:
            self.failures += 1
        self.report("Running", self.name in self.kubelet.up and self.failures < probe["failureThreshold"])

    def environment(self):
        env = {}
        for source in self.container.get("envFrom", []):
            if "secretRef" in source:
                env |= secret(self.namespace, source["secretRef"]["name"])
            else:
                env |= api(f"{self.base}/configmaps/{source['configMapRef']['name']}")["data"]
        fields = {f"metadata.labels['{key}']": value for key, value in self.metadata["labels"].items()}
        fields["metadata.name"] = self.name
        for it in self.container["env"]:
            if "valueFrom" in it:
                env[it["name"]] = fields[it["valueFrom"]["fieldRef"]["fieldPath"]]
            else:
                env[it["name"]] = re.sub(r"\$\((\w+)\)", lambda name: env[name[1]], it["value"])
        return IMAGE_ENV | env

    def volume(self, name):
        """Returns a volume's directory, with the group and modes that the kubelet gives it."""
        [volume] = (it for it in self.spec["volumes"] if it["name"] == name)
        group = self.spec["securityContext"]["fsGroup"]
        if "secret" in volume:
            directory = Path(f"volumes/{self.uid}-{name}")
            directory.mkdir(parents=True, exist_ok=True)
            for key, value in secret(self.namespace, volume["secret"]["secretName"]).items():
                (directory / key).write_text(value)
                (directory / key).chmod(volume["secret"]["defaultMode"])
                os.chown(directory / key, 0, group)
        elif "emptyDir" in volume:
            directory = Path(f"volumes/{self.uid}-{name}")
            directory.mkdir(parents=True, exist_ok=True)
            os.chown(directory, 0, group)
            directory.chmod(0o2777)
        else:
            claim = api(f"{self.base}/persistentvolumeclaims/{volume['persistentVolumeClaim']['claimName']}")
            directory = Path("volumes", claim["metadata"]["uid"])
            (directory / "lost+found").mkdir(0o770, parents=True, exist_ok=True)
            os.chown(directory, 0, group)
            directory.chmod(0o2775)
        return directory

    def start(self):
        number = next(self.kubelet.numbers)
        self.address, root = f"10.0.0.{number}", f"roots/{number}"
        if "subdomain" in self.spec:
            self.kubelet.publish(f"{self.spec['hostname']}.{self.spec['subdomain']}.{self.namespace}.svc", self.address)
        mounts = {path: path for path in ("/usr", "/bin", "/lib", "/lib64", "/proc", "/dev") if os.path.exists(path)}
        mounts |= {it["mountPath"]: self.volume(it["name"]) for it in self.container["volumeMounts"]}
        user = "{runAsUser}:{runAsGroup} --groups {fsGroup}".format(**self.spec["securityContext"])
        script = [
            f"ip link add eth type veth peer name to{number} netns 1",
            f"nsenter -n -t 1 ip link set to{number} master lan up",
            f"ip addr add {self.address}/24 dev eth; ip link set eth up; ip link set lo up",
            *(f"mount --rbind --mkdir {source} {root}{target}" for target, source in mounts.items()),
            f"mkdir {root}/opt; touch {root}/opt/kvorum {root}/etc/hosts",
            f'mount --bind "$0" {root}/opt/kvorum; mount --bind hosts {root}/etc/hosts',
            f'exec chroot --userspec {user} {root} "$@"',
        ]
        command = self.container.get("command", ["kvorum"]) + self.container.get("args", [])
        with open(f"pod-{self.name}.log", "a") as log:
            self.process = subprocess.Popen(
                ["unshare", "--mount", "--net", "sh", "-ec", "\n".join(script), self.kubelet.binary, *command],
                env=self.environment(), stdout=log, stderr=log,
            )
        self.started = time.monotonic()
        self.report("Running", False)
