"""Emulates a deployment without Docker or Kubernetes: emulate.py compose|kubernetes BINARY.

Commands, environment variables and mounts are read from the Compose file or the manifests. Each node gets its own
network namespace, its host name, and its configuration at /etc/kvorum. The cluster must bootstrap unaided and
reject unauthenticated clients. check.sh runs this in new namespaces, so all nodes and mounts vanish on exit.
"""

import os
import re
import shlex
import subprocess
import sys
import time
from pathlib import Path

import yaml

HERE = Path(__file__).resolve().parent
DEPLOYMENT, BINARY = sys.argv[1], os.path.abspath(sys.argv[2])
IMAGE_ENV = dict(re.findall(r"(KVORUM_\w+)=(\S+)", (HERE / "docker/Dockerfile").read_text()))


def shell(line):
    subprocess.run(line, shell=True, check=True)


def kvorum(*args):
    return subprocess.run([BINARY, *args], text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env={})


def compose():
    """Returns the setup arguments, and each node's host name, config directory, arguments and environment."""
    services = yaml.safe_load((HERE / "docker/compose.yaml").read_text())["services"]
    setup = [arg.replace("/var/lib/kvorum", "kvorum-setup") for arg in services.pop("setup")["command"]]
    return setup, [(name, it["volumes"][1]["volume"]["subpath"], it["command"], {}) for name, it in services.items()]


def kubernetes():
    """Returns the setup arguments, read from the manifest's header comment, and the nodes as `compose` does."""
    text = (HERE / "kubernetes/kvorum.yaml").read_text()
    resources = {it["kind"]: it for it in yaml.safe_load_all(text)}
    pods = resources["StatefulSet"]["spec"]
    container, nodes = pods["template"]["spec"]["containers"][0], []
    for number in range(1, pods["replicas"] + 1):
        env = {"KVORUM_ID": str(number), "KVORUM_NAME": f"kvorum-{number}", **resources["ConfigMap"]["data"]}
        for it in container["env"]:
            env[it["name"]] = env.get(it["name"]) or re.sub(r"\$\((\w+)\)", lambda to: env[to[1]], it["value"])
        config_dir = re.search(r"--from-file=kvorum-setup/(\S+)", text)[1]
        nodes.append((f"kvorum-{number}.kvorum.default.svc", config_dir, container["args"], env))
    return shlex.split(re.search(r"#   kvorum (setup .*)", text)[1]), nodes


def emulate(setup, nodes):
    password = kvorum(*setup).stdout.split()[-1]
    Path("hosts").write_text("".join(f"10.0.0.{n} {node[0]}\n" for n, node in enumerate(nodes, 1)))
    shell("mount -t proc none /proc && mount --bind hosts /etc/hosts && ip link add lan type bridge")
    shell("ip addr add 10.0.0.99/24 dev lan && ip link set lan up && mkdir etc changed work")
    shell("mount -t overlay none -o lowerdir=/etc,upperdir=changed,workdir=work etc && mkdir -p etc/kvorum")
    shell("cp hosts etc/hosts && mount --bind etc /etc")
    for n, (_, config_dir, args, variables) in enumerate(nodes, 1):
        script = f"""ip link add eth type veth peer name to{n} netns 1 && nsenter -n -t 1 ip link set to{n} master lan up
            ip addr add 10.0.0.{n}/24 dev eth && ip link set eth up && ip link set lo up
            mount --bind kvorum-setup/{config_dir} /etc/kvorum && mount -t tmpfs none /var/lib && exec "$@" """
        environment = {"PATH": os.environ["PATH"], **IMAGE_ENV, **variables}
        subprocess.Popen(["unshare", "--mount", "--net", "sh", "-ec", script, "sh", BINARY, *args], env=environment)
    for host, *_ in nodes:
        put = ["put", "k", "v", "--endpoints", f"{host}:21001", "--cacert", "kvorum-setup/admin/ca.crt"]
        deadline = time.monotonic() + 60
        while (written := kvorum(*put, "--user", f"root:{password}")).returncode:
            assert time.monotonic() < deadline, written.stdout
            time.sleep(0.5)
        assert kvorum(*put).returncode == 1, "unauthenticated clients must be rejected"
    status = kvorum("status", *put[3:], "--user", f"root:{password}").stdout
    assert status.count("follower") == len(nodes) - 1 and "unsecured" not in status, status


# This mount is private to this process and its nodes, and disappears with them.
shell("mount -t tmpfs none /mnt")
os.chdir("/mnt")
emulate(*{"compose": compose, "kubernetes": kubernetes}[DEPLOYMENT]())
