"""Takes the chart through a cluster's life: scenario.py BINARY WORK_DIR.

Helm, kubectl, kube-apiserver and the controller manager are real, and one Kvorum node stores their objects. run.sh
starts this as the first process of new namespaces. Each part builds on the previous ones.
"""

import base64
import http.client
import http.server
import json
import os
import re
import signal
import socket
import ssl
import subprocess
import sys
import time
from pathlib import Path

from kubelet import API, GATEWAY, TOKEN, Kubelet, api, secret, spawn

sys.path.append(str(Path(__file__).resolve().parents[1]))
from lib.results import record  # noqa: E402

ROOT = Path(__file__).resolve().parents[2]
BINARY = os.path.abspath(sys.argv[1])
GUIDE = (ROOT / "docs/getting-started/kubernetes.md").read_text()
DEADLINE = int(os.environ.get("DEADLINE_SECONDS", 120))
CHART = "kvorum.tgz"
# The CLI's options for the cluster that is being tested.
login = {}


def attempt(command):
    return subprocess.run(command, shell=True, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)


def run(command):
    result = attempt(command)
    assert result.returncode == 0, f"{command}\n{result.stdout}"
    return result.stdout


def refused(command, reason):
    result = attempt(command)
    assert result.returncode != 0 and reason in result.stdout, f"{command}\n{result.stdout}"
    return result.stdout


def until(condition):
    """Calls a function until none of its assertions fails."""
    deadline = time.monotonic() + DEADLINE
    while True:
        try:
            return condition()
        except AssertionError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.5)


def equal(actual, expected):
    assert actual == expected, f"{actual} is not {expected}"


def get(resource):
    return json.loads(run(f"kubectl get {resource} -o json"))


def from_guide(marker):
    """Returns the guide's code block that contains the marker."""
    [block] = (it for it in re.findall(r"```sh\n(.*?)```", GUIDE, re.DOTALL) if marker in it)
    return f"set -e\n{block}"


def upgrade(options=""):
    return f"helm upgrade kvorum {CHART} --reuse-values {options}"


def kvorum(command, pod=1):
    options = "--endpoints {name}-{pod}.{name}.{namespace}.svc:21001 --cacert {ca} --user root:{password}"
    return f"kvorum {command} {options.format(pod=pod, **login)}"


def is_ready(name, expected=True):
    conditions = get(f"pod {name}")["status"].get("conditions", [])
    equal([it["status"] for it in conditions if it["type"] == "Ready"], [str(expected)])


def settles(replicas):
    """Waits until exactly this many pods are updated, ready and voters. Each must have the first key, and write."""

    def has_settled():
        pods = get(f"statefulset {login['name']}")
        equal(pods["status"].get("observedGeneration"), pods["metadata"]["generation"])
        equal([pods["status"].get(it) for it in ("replicas", "readyReplicas", "updatedReplicas")], [replicas] * 3)
        status = run(kvorum("status"))
        assert f"{replicas} of {replicas} voter" in status and "unsecured" not in status, status

    until(has_settled)
    for pod in range(1, replicas + 1):
        equal(until(lambda: run(kvorum("get first --consistency local", pod))).strip(), "kept")
        until(lambda: run(kvorum("put latest value", pod)))


def stopped():
    """Returns the pods that were stopped since the last call, each with the number of members that stayed up."""
    pods, kubelet.stopped = kubelet.stopped, []
    return pods


def use_namespace(name):
    run(f"kubectl create namespace {name} && kubectl config set-context --current --namespace {name}")
    run(f"kubectl label namespace {name} pod-security.kubernetes.io/enforce=restricted")


def start_control_plane():
    def start(name, arguments):
        subprocess.Popen(f"exec {name} {arguments} >{name}.log 2>&1", shell=True)

    Path("tokens").write_text(f"{TOKEN},admin,1,system:masters\n")
    run(f"""set -e; ip link set lo up; openssl genrsa -out key.pem 2048
        kubectl config set-cluster tests --server {API} --insecure-skip-tls-verify
        kubectl config set-credentials tests --token {TOKEN}
        kubectl config set-context tests --cluster tests --user tests; kubectl config use-context tests""")
    start("kvorum", "serve --id 1 --data-dir objects --join 127.0.0.1:21001 --grpc-addr 127.0.0.1:2379")
    until(lambda: run("kvorum put started yes"))
    start("kube-apiserver", "--etcd-servers http://127.0.0.1:2379 --bind-address 127.0.0.1 --cert-dir kube"
          " --advertise-address 192.0.2.1 --endpoint-reconciler-type none --service-cluster-ip-range 10.1.0.0/24"
          " --token-auth-file tokens --service-account-issuer https://kubernetes.test"
          " --service-account-key-file key.pem --service-account-signing-key-file key.pem")
    until(lambda: run("kubectl get --raw /readyz && kubectl get namespace default"))
    # The other controllers would evict the pods, because their machine does not exist.
    start("kube-controller-manager", '--kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0'
          " --controllers statefulset,job,disruption,garbagecollector,serviceaccount,pvc-protection")


# ---- the parts


def install():
    """the packaged chart bootstraps a secured cluster"""
    run("kubectl apply --dry-run=server --validate=strict -f packaging/kubernetes/kvorum.yaml")
    run(f"helm package packaging/helm/kvorum && mv kvorum-*.tgz {CHART}")
    use_namespace("kvorum")
    password = re.search(r"shown only once:\s+(\S+)", run(from_guide("--from-file=kvorum-setup/pod\n")))[1]
    login.update(name="kvorum", namespace="kvorum", ca="kvorum-setup/admin/ca.crt", password=password)
    run(f"helm install kvorum {CHART} --set readinessDelaySeconds=0 --wait")
    until(lambda: run(kvorum("put first kept")))
    settles(3)
    refused(kvorum("get first").split(" --user")[0], "authenticat")
    run(from_guide("-- kvorum status").replace("kubectl exec kvorum-1 --", kubelet.pods["kvorum-1"].enter()))


def read_backup():
    """commands that need a temporary directory work in a pod"""
    pod, backup = kubelet.pods["kvorum-1"].enter(), "/var/lib/kvorum/test.backup"
    run(f"{pod} kvorum backup create {backup} --endpoints localhost:21001"
        " --cacert /etc/kvorum/ca.crt --token-file /etc/kvorum/secret")
    run(f"{pod} kvorum restore --from {backup} --dry-run")
    assert "kept" in run(f"{pod} kvorum history first --archive {backup}")
    run(f"{pod} rm {backup}")


def restart():
    """an upgrade restarts one pod at a time, and waits for the readiness delay"""
    run(upgrade("--set readinessDelaySeconds=6"))
    settles(3)
    equal(stopped(), [("kvorum-3", 2), ("kvorum-2", 2), ("kvorum-1", 2)])
    first, second, third = (kubelet.pods[f"kvorum-{pod}"].started for pod in (3, 2, 1))
    assert min(second - first, third - second) >= 6, (first, second, third)


def refuse():
    """upgrades, scaling and evictions are refused while a member is down"""
    kubelet.broken.add("kvorum-1")
    until(lambda: is_ready("kvorum-1", False))
    for change in ("podAnnotations.restart=second", "replicas=5", "replicas=1"):
        refused(upgrade(f"--set {change}"), "pod kvorum-1 is not ready")
    until(lambda: equal(get("pdb kvorum")["status"]["currentHealthy"], 2))
    Path("eviction").write_text('{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "kvorum-3"}}')
    refused("kubectl create --raw /api/v1/namespaces/kvorum/pods/kvorum-3/eviction -f eviction", "disruption budget")
    equal(stopped(), [])


def repair_option():
    return re.search(r"--set repairRevision=\d+", refused(upgrade(), "is not ready"))[0]


def repair():
    """a repair restarts no pod, and applies to one upgrade only"""
    option = repair_option()
    refused(upgrade(f"{option} --set replicas=1"), "a repair cannot scale")
    run(upgrade(f"{option} --set readinessDelaySeconds=0"))
    refused(upgrade(), "pod kvorum-1 is not ready")
    run("kubectl delete pod kvorum-1")
    kubelet.broken.clear()
    until(lambda: is_ready("kvorum-1"))
    equal(stopped(), [])
    run(upgrade())
    settles(3)
    equal(stopped(), [("kvorum-3", 2), ("kvorum-2", 2)])


def bad_image():
    """an upgrade to a missing image stops at the first pod, and is repaired"""
    refused(upgrade("--set image.tag=missing --wait --timeout 2s"), "UPGRADE FAILED")
    until(lambda: equal(get("pod kvorum-3")["spec"]["containers"][0]["image"].split(":")[1], "missing"))
    run(upgrade(f"{repair_option()} --set image.tag="))
    run("kubectl delete pod kvorum-3")
    until(lambda: is_ready("kvorum-3"))
    run(upgrade())
    settles(3)
    equal(stopped(), [("kvorum-3", 2)])


def lose_volume():
    """a pod that has lost its volume rejoins"""
    before = get("pvc data-kvorum-1")["metadata"]["uid"]
    run(from_guide("delete pvc").replace("kvorum-2", "kvorum-1"))
    until(lambda: is_ready("kvorum-1"))
    settles(3)
    assert get("pvc data-kvorum-1")["metadata"]["uid"] != before
    equal(stopped(), [("kvorum-1", 2)])


def scale_up():
    """scaling up adds voters and restarts no pod"""
    run(upgrade("--set replicas=5"))
    settles(5)
    equal(stopped(), [])


def scale_down():
    """scaling down removes the members first, even if one is down or already removed"""
    kubelet.broken.add("kvorum-4")
    run(kvorum("member remove 5"))
    run(upgrade("--set replicas=3"))
    settles(3)
    equal([name for name, _ in stopped()], ["kvorum-5"])
    kubelet.broken.clear()


def fail_to_scale_down():
    """scaling down fails, and deletes no pod, if a removal would lose quorum"""
    kubelet.broken.add("kvorum-2")
    until(lambda: is_ready("kvorum-2", False))
    refused(upgrade("--set replicas=1"), "kvorum-scale-down")
    equal((get("statefulset kvorum")["spec"]["replicas"], stopped()), (3, []))
    kubelet.broken.clear()
    settles(3)


def scale_up_again():
    """after scaling down to one, scaling up is refused until the old volumes are deleted"""
    run(kvorum("leader transfer 3"))
    run(upgrade("--set replicas=1"))
    settles(1)
    for pod in (2, 3):
        run(re.search("kubectl delete .*", refused(upgrade("--set replicas=3"), f"volume data-kvorum-{pod}"))[0])
    run(upgrade("--set replicas=3"))
    settles(3)
    stopped()


def enlarge():
    """a new volume size is refused until the StatefulSet is replaced"""
    refused(upgrade("--set storage.size=40Gi"), "cannot change")
    run(from_guide("--cascade=orphan"))
    settles(3)
    equal(stopped(), [])


def scale_by_hand():
    """after kubectl scale, the chart does not mistake members' volumes for leftovers"""
    run("kubectl scale statefulset kvorum --replicas 0")
    until(lambda: equal(get("pods")["items"], []))
    refused(upgrade(), "pod kvorum-3 is not ready")
    run("kubectl scale statefulset kvorum --replicas 3")
    settles(3)
    run(upgrade("--set replicas=1"))
    settles(1)


def uninstall():
    """uninstalling keeps the volumes and the Secret"""
    run("helm uninstall kvorum --wait && kubectl get pvc/data-kvorum-1 secret/kvorum")


def define(group, kind):
    """Defines a custom resource that accepts any content, because its operator is not installed."""
    plural, schema = f"{kind.lower()}s", {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}
    spec = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}, "versions": [version]}
    definition = {"metadata": {"name": f"{plural}.{group}"}, "spec": spec}
    api("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", "POST", definition)
    until(lambda: run(f"kubectl get {plural}"))


class Bucket(http.server.BaseHTTPRequestHandler):
    """Records the requests to an S3 server, and denies them."""

    requests = []

    def deny(self):
        self.requests.append(f"{self.path} {self.headers['Authorization']}")
        self.send_error(403)

    do_GET = do_PUT = do_HEAD = deny

    def log_message(self, *_):
        pass


def all_options():
    """with all options, the pods serve the issued certificate and contact the bucket"""
    use_namespace("other")
    define("cert-manager.io", "Certificate")
    define("monitoring.coreos.com", "ServiceMonitor")
    define("monitoring.coreos.com", "PrometheusRule")
    spawn(http.server.ThreadingHTTPServer((GATEWAY, 9000), Bucket).serve_forever)
    # The certificate in this Secret is for other names, so only the issued one can work.
    run("kubectl create secret generic setup --from-file=kvorum-setup/pod")
    Path("aws.env").write_text("AWS_REGION=us-east-1\nAWS_ACCESS_KEY_ID=chart\nAWS_SECRET_ACCESS_KEY=secret\n"
                               f"AWS_ENDPOINT_URL=http://{GATEWAY}:9000\nAWS_ALLOW_HTTP=true\n")
    run("kubectl create secret generic bucket --from-env-file aws.env")
    kubelet.broken.update(f"store-{pod}" for pod in (1, 2, 3))
    run(f"helm install store {CHART} --values {ROOT}/tests/helm/all-options.yaml")
    request = get("certificate store")["spec"]
    run(f"kvorum cert --out issuer --node 'issued={','.join(request['dnsNames'])}'")
    run(f"kubectl create secret generic {request['secretName']} --from-file issuer/ca.crt"
        " --from-file tls.crt=issuer/issued.crt --from-file tls.key=issuer/issued.key")
    kubelet.broken.clear()
    login.update(name="store", namespace="other", ca="issuer/ca.crt")
    until(lambda: run(kvorum("put first kept", 3)))
    until(lambda: equal(any(re.match("/backups.*store.*Credential=chart/", it) for it in Bucket.requests), True))
    until(lambda: equal(get("statefulset store")["status"].get("readyReplicas"), 3))
    run(f"helm upgrade store {CHART} --reuse-values --set replicas=1")
    equal(len(run(kvorum("member list")).splitlines()[1:]), 1)


def network_policy():
    """the NetworkPolicy opens the peer port only to the members"""
    policy, members = get("networkpolicy store")["spec"], get("statefulset store")["spec"]["selector"]
    peers, clients = policy["ingress"]
    equal((policy["podSelector"], peers), (members, {"from": [{"podSelector": members}]}))
    equal(*([it["port"] for it in spec["ports"]] for spec in (clients, get("service store-client")["spec"])))


def monitoring():
    """the ServiceMonitor's settings scrape a pod, and the rules are those of alerts.yml"""
    run(kvorum("user add prometheus --new-password scrape"))
    run(kvorum("user grant prometheus kvorum:monitoring"))
    run("kubectl create secret generic prometheus --from-literal username=prometheus --from-literal password=scrape")
    monitor = get("servicemonitor store")["spec"]
    selector = ",".join(f"{key}={value}" for key, value in monitor["selector"]["matchLabels"].items())
    [service], [endpoint] = get(f"services -l {selector}")["items"], monitor["endpoints"]
    [port] = (it["port"] for it in service["spec"]["ports"] if it["name"] == endpoint["port"])

    def read(reference):
        return secret("other", reference["name"])[reference["key"]]

    tls = ssl.create_default_context(cadata=read(endpoint["tlsConfig"]["ca"]["secret"]))
    connection = http.client.HTTPConnection("store-1.store.other.svc", port)
    plain = socket.create_connection((connection.host, port))
    connection.sock = tls.wrap_socket(plain, server_hostname=endpoint["tlsConfig"]["serverName"])
    user = ":".join(read(endpoint["basicAuth"][it]) for it in ("username", "password"))
    connection.request("GET", endpoint["path"], headers={"Authorization": b"Basic " + base64.b64encode(user.encode())})
    assert b"\nkvorum_ready " in connection.getresponse().read()

    [group] = get("prometheusrule store")["spec"]["groups"]
    alerts = re.findall(r"- alert: (\w+)", (ROOT / "docs/monitoring/alerts.yml").read_text())
    equal([rule["alert"] for rule in group["rules"]], alerts)
    assert all(it["annotations"]["runbook_url"].startswith("https://docs.example.com/") for it in group["rules"])


# The first process of a PID namespace ignores signals for which it has no handler.
signal.signal(signal.SIGTERM, lambda *_: os._exit(143))
# The pods' user must be able to read their root directories.
os.umask(0o022)
os.chdir(sys.argv[2])
Path("packaging").symlink_to(ROOT / "packaging")
Path("bin").mkdir()
Path("bin/kvorum").symlink_to(BINARY)
os.environ.update(PATH=f"{os.getcwd()}/bin:{os.environ['PATH']}", no_proxy="*", NO_PROXY="*")
start_control_plane()
kubelet = Kubelet(BINARY)
for part in (install, read_backup, restart, refuse, repair, bad_image, lose_volume, scale_up, scale_down,
             fail_to_scale_down, scale_up_again, enlarge, scale_by_hand, uninstall, all_options, network_policy,
             monitoring):
    started, result = time.monotonic(), "FAILED"
    try:
        part()
        result = "ok"
    finally:
        print(record(result, started, part.__doc__), file=sys.stderr)
