"""Runs a recipe without Docker or Kubernetes: rehearse.py compose|kubernetes BINARY.

Commands, variables and folders are read from the recipe. Each node gets a network of its own, the name that it
would have, and its folder at /etc/kvorum. The cluster has to form by itself and let nobody in but root.
check.sh starts this in namespaces of its own, with which all nodes and mounts end.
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
RECIPE, BINARY = sys.argv[1], os.path.abspath(sys.argv[2])
IMAGE = dict(re.findall(r"(KVORUM_\w+)=(\S+)", (HERE / "docker/Dockerfile").read_text()))


def shell(line):
    subprocess.run(line, shell=True, check=True)


def kvorum(*words):
    return subprocess.run([BINARY, *words], text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env={})


def compose():
    """The words of its setup, and for each node its host name, folder, words and variables."""
    services = yaml.safe_load((HERE / "docker/compose.yaml").read_text())["services"]
    setup = [word.replace("/var/lib/kvorum", "kvorum-setup") for word in services.pop("setup")["command"]]
    return setup, [(name, it["volumes"][1]["volume"]["subpath"], it["command"], {}) for name, it in services.items()]


def kubernetes():
    """The same of the manifests, whose first lines have the setup."""
    text = (HERE / "kubernetes/kvorum.yaml").read_text()
    pods = next(it["spec"] for it in yaml.safe_load_all(text) if it["kind"] == "StatefulSet")
    container, nodes = pods["template"]["spec"]["containers"][0], []
    for number in range(1, pods["replicas"] + 1):
        known = {"KVORUM_ID": str(number), "POD_NAME": f"kvorum-{number}", "POD_NAMESPACE": "default"}
        for it in container["env"]:
            known[it["name"]] = known.get(it["name"]) or re.sub(r"\$\((\w+)\)", lambda to: known[to[1]], it["value"])
        folder = re.search(r"--from-file=kvorum-setup/(\S+)", text)[1]
        nodes.append((f"kvorum-{number}.kvorum.default.svc", folder, container["args"], known))
    return shlex.split(re.search(r"#   kvorum (setup .*)", text)[1]), nodes


def rehearse(setup, nodes):
    password = kvorum(*setup).stdout.split()[-1]
    Path("hosts").write_text("".join(f"10.0.0.{n} {node[0]}\n" for n, node in enumerate(nodes, 1)))
    shell("mount -t proc none /proc && mount --bind hosts /etc/hosts && ip link add lan type bridge")
    shell("ip addr add 10.0.0.99/24 dev lan && ip link set lan up && mkdir etc changed work")
    shell("mount -t overlay none -o lowerdir=/etc,upperdir=changed,workdir=work etc && mkdir -p etc/kvorum")
    shell("cp hosts etc/hosts && mount --bind etc /etc")
    for n, (_, folder, words, variables) in enumerate(nodes, 1):
        script = f"""ip link add eth type veth peer name to{n} netns 1 && nsenter -n -t 1 ip link set to{n} master lan up
            ip addr add 10.0.0.{n}/24 dev eth && ip link set eth up && ip link set lo up
            mount --bind kvorum-setup/{folder} /etc/kvorum && mount -t tmpfs none /var/lib && exec "$@" """
        environment = {"PATH": os.environ["PATH"], **IMAGE, **variables}
        subprocess.Popen(["unshare", "--mount", "--net", "sh", "-ec", script, "sh", BINARY, *words], env=environment)
    for host, *_ in nodes:
        put = ["put", "k", "v", "--endpoints", f"{host}:21001", "--cacert", "kvorum-setup/admin/ca.crt"]
        end = time.monotonic() + 60
        while (written := kvorum(*put, "--user", f"root:{password}")).returncode:
            assert time.monotonic() < end, written.stdout
            time.sleep(0.5)
        assert kvorum(*put).returncode == 1, "a stranger is refused"
    status = kvorum("status", *put[3:], "--user", f"root:{password}").stdout
    assert status.count("follower") == len(nodes) - 1 and "open" not in status, status


# Only this process and its nodes see what is mounted there, and it goes with them.
shell("mount -t tmpfs none /mnt")
os.chdir("/mnt")
rehearse(*{"compose": compose, "kubernetes": kubernetes}[RECIPE]())
