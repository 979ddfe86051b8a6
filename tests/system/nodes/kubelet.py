#!/usr/bin/env python3
"""Checks a node that runs Kubernetes' own kubelet and kube-proxy, and kube-scheduler as a second scheduler. Requires root.

  tests/system/nodes/kubelet.py --tripod target/debug/tripod --kubectl target/tools/kubectl/bin/kubectl \\
    --client target/tools/kube-apiserver/bin/kubelet [CHECK...]

The steps are those of docs/kubernetes/nodes.md.
"""

import json
import pathlib

import runner
from lab import MEMBERS, NODES, Lab, wait_for
from tools import assert_contains, assert_equal, http_get

HERE = pathlib.Path(__file__).resolve().parent
TOKEN = "abcdef.0123456789abcdef"
# The kubelet would set these for the whole host, so it is shown the values that it wants.
SYSCTLS = {"vm/overcommit_memory": 1, "vm/panic_on_oom": 0, "kernel/panic": 10, "kernel/panic_on_oops": 1,
           "kernel/keys/root_maxkeys": 1000000, "kernel/keys/root_maxbytes": 25000000}
CONTAINERD = """version = 2
root = "{dir}/containerd"
state = "/run/containerd"
grpc.address = "/run/c.sock"
[plugins."io.containerd.internal.v1.opt"]
path = "{dir}/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "lab.test/once:1"
restrict_oom_score_adj = true
cni = {{ bin_dir = "/usr/lib/cni", conf_dir = "{dir}/net.d" }}
registry.config_path = "{dir}/certs.d"
"""


class KubeletLab(Lab):
    def write(self, name, content):
        path = self.machines["a"].dir / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(content if isinstance(content, str) else json.dumps(content))
        return path

    def kubeconfig_with(self, name, token):
        cluster = {"server": f"https://{MEMBERS['m1']}:6443", "certificate-authority": str(self.ca)}
        return self.write(f"{name}.kubeconfig", {
            "current-context": "it", "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it"}}],
            "clusters": [{"name": "it", "cluster": cluster}], "users": [{"name": "it", "user": {"token": token}}]})

    def account(self, name, *roles):
        """Returns the kubeconfig of a new service account with these ClusterRoles."""
        self.kubectl("create", "serviceaccount", name, "--namespace=kube-system")
        for role in roles:
            self.kubectl("create", "clusterrolebinding", f"{name}:{role}", f"--clusterrole={role}", f"--serviceaccount=kube-system:{name}")
        return self.kubeconfig_with(name, self.kubectl("create", "token", name, "--namespace=kube-system").strip())

    def join(self, name):
        machine, self.ca = self.machines[name], self.dir / "m1.etcd/kubernetes/ca.crt"
        wait_for(lambda: self.kubectl("get", "namespace", "kube-system"), "the kube-system namespace")
        token_id, secret = TOKEN.split(".")
        self.kubectl("create", "secret", "generic", f"bootstrap-token-{token_id}", "--namespace=kube-system", "--type=bootstrap.kubernetes.io/token",
                     f"--from-literal=token-id={token_id}", f"--from-literal=token-secret={secret}", "--from-literal=usage-bootstrap-authentication=true")
        for role in ["system:node-bootstrapper", "system:certificates.k8s.io:certificatesigningrequests:nodeclient"]:
            self.kubectl("create", "clusterrolebinding", f"kubelets:{role}", f"--clusterrole={role}", "--group=system:bootstrappers")
        machine.sh("iptables -P FORWARD ACCEPT")
        for key, value in SYSCTLS.items():
            machine.run("mount", "--bind", self.write(key.replace("/", "."), f"{value}\n"), f"/proc/sys/{key}")
        # The paths of its plugins and of a checkpoint are fixed.
        machine.sh("mkdir -p /var/lib/kubelet; mount -t tmpfs tmpfs /var/lib/kubelet")
        self.write("net.d/10-lab.conflist", {"cniVersion": "1.0.0", "name": "lab", "plugins": [
            {"type": "bridge", "isDefaultGateway": True, "ipam": {"type": "host-local", "subnet": "10.244.0.0/24"}}]})
        self.machines["lan"].sh(f"ip route add 10.244.0.0/24 via {NODES[name]}")
        machine.start("containerd", "containerd", "--config", self.write("containerd.toml", CONTAINERD.format(dir=machine.dir)))
        wait_for(lambda: machine.run("ctr", "--address=/run/c.sock", "version"), "containerd")
        config = self.write("kubelet.json", {
            "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
            "serverTLSBootstrap": True, "rotateCertificates": True, "authentication": {"x509": {"clientCAFile": str(self.ca)}},
            "containerRuntimeEndpoint": "unix:///run/c.sock", "volumePluginDir": "/var/lib/kubelet/volume-plugins",
            # The host's cgroups, disk and memory are not this node's to manage.
            "protectKernelDefaults": True, "failSwapOn": False, "cgroupsPerQOS": False, "enforceNodeAllocatable": [], "oomScoreAdj": 0,
            "evictionHard": {"memory.available": "0%"}, "imageGCHighThresholdPercent": 100})
        machine.start("kubelet", self.client_path, "--config", config, "--hostname-override", name, "--node-ip", NODES[name],
                      "--bootstrap-kubeconfig", self.kubeconfig_with("bootstrap", TOKEN), "--kubeconfig", machine.dir / "kubelet.kubeconfig")


def create(lab, api_version, kind, name, **spec):
    metadata = {"name": name, "labels": {"app": name}}
    lab.kubectl("create", "-f", "-", input=json.dumps({"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec}))


def create_pod(lab, name, **spec):
    mounts = [{"name": volume["name"], "mountPath": f"/{volume['name']}"} for volume in spec.get("volumes", [])]
    command = ["sh", "-c", "echo first; echo second; exec httpd -f -p 80 -h /www"]
    container = {"name": "web", "image": "lab.test/web:1", "command": command, "volumeMounts": mounts}
    create(lab, "v1", "Pod", name, containers=[container], terminationGracePeriodSeconds=1, **spec)


def start_pod(lab, name, **spec):
    create_pod(lab, name, **spec)
    lab.kubectl("wait", "--for=condition=Ready", f"pod/{name}", "--timeout=110s")


def serving_certificate(lab):
    """Until an administrator approves the kubelet's serving certificate, logs fail and say so."""
    start_pod(lab, "web")
    assert_contains(lab.kubectl("logs", "web", check=False).stderr, "kubelet of node a", "request is approved")
    selector = "--field-selector=spec.signerName=kubernetes.io/kubelet-serving"
    requests = wait_for(lambda: lab.kubectl("get", "csr", selector, "-o", "name").split(), "the signing request")
    lab.kubectl("certificate", "approve", *requests)
    wait_for(lambda: lab.kubectl("logs", "web") == "first\nsecond\n", "the log")


def streams(lab):
    """Logs, exec, port-forward and the proxy to a pod work, and the pod's token names its node."""
    assert_equal(lab.kubectl("logs", "web", "--tail=1"), "second\n")
    assert_contains(lab.kubectl("logs", "web", "--previous", check=False).stderr, "BadRequest", "not found")
    result = lab.kubectl("exec", "-i", "web", "--", "sh", "-c", "cat; echo e >&2; exit 3", input="in", check=False)
    assert_equal((result.returncode, result.stdout, result.stderr.split()[0]), (3, "in", "e"))
    lan = lab.machines["lan"]
    lan.start("forward", lab.kubectl_path, "--kubeconfig", lab.kubeconfig, "--cache-dir", lab.dir / "cache", "port-forward", "web", "8080:80")
    wait_for(lambda: "pod=web" in http_get(lan, "http://127.0.0.1:8080/cgi-bin/who"), "the forwarded port")
    assert_contains(lab.kubectl("get", "--raw", "/api/v1/namespaces/default/pods/web/proxy/cgi-bin/who"), "pod=web")
    token = lab.kubectl("exec", "web", "--", "cat", "/var/run/secrets/kubernetes.io/serviceaccount/token")
    assert_contains(lab.kubectl("--kubeconfig", lab.kubeconfig_with("pod", token), "auth", "whoami"), "node-name")


def metrics(lab):
    """The kubelet's and cAdvisor's metrics are served through the proxy, whose readers cannot run commands, and `kubectl top` works."""
    lab.kubectl("create", "clusterrole", "scraper", "--verb=get", "--resource=nodes/proxy")
    scraper = lab.account("scraper", "scraper")
    get = lambda path: lab.kubectl("--kubeconfig", scraper, "get", "--raw", f"/api/v1/nodes/a/proxy/{path}")
    wait_for(lambda: "kubelet_running_pods 1" in get("metrics"), "the kubelet's metrics")
    assert_contains(get("metrics/cadvisor"), "container_cpu_usage_seconds_total")
    assert_contains(get("stats/summary"), '"nodeName": "a"')
    wait_for(lambda: "web " in lab.kubectl("top", "pod") and "a " in lab.kubectl("top", "node", "a", "--no-headers"), "the usage", 110)
    token = json.loads(scraper.read_text())["users"][0]["user"]["token"]
    status = lab.machines["lan"].run(
        "curl", "-sk", "--http1.1", "--noproxy", "*", "-m", "20", "-o", "/dev/null", "-w", "%{http_code}", "-H", f"Authorization: Bearer {token}",
        "-H", "Connection: Upgrade", "-H", "Upgrade: SPDY/3.1", "-H", "X-Stream-Protocol-Version: v4.channel.k8s.io",
        f"https://{MEMBERS['m1']}:6443/api/v1/nodes/a/proxy/exec/default/web/web?command=id&output=1", check=False).stdout
    assert_equal(status, "403")


def impostor(lab):
    """A node that reports another's address reaches neither that kubelet nor any other server there."""
    status = {"addresses": [{"type": "InternalIP", "address": NODES["a"]}], "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}}}
    node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "impostor"}, "spec": {"unschedulable": True}, "status": status}
    lab.kubectl("create", "-f", "-", input=json.dumps(node))
    for target, reason in [("impostor", "not valid for name"), ("impostor:8000", "outside the pod network")]:
        assert_contains(lab.kubectl("get", "--raw", f"/api/v1/nodes/{target}/proxy/pods", check=False).stderr, reason)
    lab.kubectl("delete", "node", "impostor")


def kube_proxy(lab):
    """kube-proxy programs a Service with only the role system:node-proxier."""
    machine = lab.machines["a"]
    config = lab.write("proxy.json", {
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1", "kind": "KubeProxyConfiguration", "mode": "nftables", "hostnameOverride": "a",
        "clientConnection": {"kubeconfig": str(lab.account("kube-proxy", "system:node-proxier"))},
        # These settings belong to the host.
        "conntrack": {"maxPerCore": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s"}, "oomScoreAdj": 0})
    machine.start("kube-proxy", lab.client_path.with_name("kube-proxy"), "--config", config)
    address = lab.kubectl("expose", "pod", "web", "--port=81", "--target-port=80", "-o", "jsonpath={.spec.clusterIP}")
    wait_for(lambda: "pod=web" in http_get(machine, f"http://{address}:81/cgi-bin/who"), "the Service")
    assert_contains(lab.kubectl("get", "--raw", "/api/v1/namespaces/default/services/web:81/proxy/cgi-bin/who"), "pod=web")
    assert_equal([line for line in (machine.dir / "kube-proxy.log").read_text().splitlines() if "forbidden" in line], [])


def kube_scheduler(lab):
    """kube-scheduler is elected and binds the pods that name it, with only its standard roles."""
    kubeconfig = lab.account("kube-scheduler", "system:kube-scheduler", "system:volume-scheduler")
    config = lab.write("scheduler.json", {
        "apiVersion": "kubescheduler.config.k8s.io/v1", "kind": "KubeSchedulerConfiguration",
        "clientConnection": {"kubeconfig": str(kubeconfig)}, "profiles": [{"schedulerName": "upstream"}]})
    lab.machines["a"].start("kube-scheduler", lab.client_path.with_name("kube-scheduler"), "--config", config, "--secure-port=0")
    start_pod(lab, "placed", schedulerName="upstream")
    wait_for(lambda: "upstream" in lab.kubectl("get", "events", "--field-selector=reason=Scheduled", "-o", "wide"), "its Event")
    lab.kubectl("delete", "pod", "placed", "web", "--timeout=110s")
    for log in ["kube-scheduler", "kubelet"]:
        lines = (lab.machines["a"].dir / f"{log}.log").read_text().splitlines()
        # The kubelet starts before it has a certificate, and may watch a ConfigMap of a pod that is gone.
        assert_equal([line for line in lines if "forbidden" in line and "system:anonymous" not in line and "kube-root-ca.crt" not in line], [])


def csi_volumes(lab):
    """The kubelet mounts the inline and the persistent volumes of a CSI driver that needs no attachment."""
    driver = "files.lab.test"
    create(lab, "storage.k8s.io/v1", "CSIDriver", driver, attachRequired=False, volumeLifecycleModes=["Ephemeral", "Persistent"])
    lab.machines["a"].start("csi", HERE.parents[2] / "target/tools/python/bin/python", "-B", HERE / "csi_driver.py")
    wait_for(lambda: driver in lab.kubectl("get", "csinode", "a", "-o", "json"), "the driver's registration")
    common = {"accessModes": ["ReadWriteOnce"], "storageClassName": ""}
    create(lab, "v1", "PersistentVolume", "files", capacity={"storage": "1"}, csi={"driver": driver, "volumeHandle": "a"}, **common)
    create(lab, "v1", "PersistentVolumeClaim", "files", resources={"requests": {"storage": "1"}}, **common)
    start_pod(lab, "files", volumes=[{"name": "inline", "csi": {"driver": driver}}, {"name": "claim", "persistentVolumeClaim": {"claimName": "files"}}])
    assert_equal(lab.kubectl("exec", "files", "--", "cat", "/inline/note", "/claim/note"), "published" * 2)


def missing_features(lab):
    """A kubelet and kube-scheduler supply no resizing, image volumes, devices, IPv6 or external metrics."""
    # This needs the scheduler of `kube_scheduler`.
    create(lab, "resource.k8s.io/v1", "DeviceClass", "any")
    create(lab, "resource.k8s.io/v1", "ResourceSlice", "a", driver="lab.test", nodeName="a", devices=[{"name": "one"}],
           pool={"name": "a", "generation": 1, "resourceSliceCount": 1})
    create(lab, "resource.k8s.io/v1", "ResourceClaim", "device", devices={"requests": [{"name": "it", "exactly": {"deviceClassName": "any"}}]})
    create_pod(lab, "device", schedulerName="upstream", resourceClaims=[{"name": "it", "resourceClaimName": "device"}])
    create_pod(lab, "image", volumes=[{"name": "files", "image": {"reference": "lab.test/web:2"}}])
    create(lab, "v1", "Service", "six", ipFamilyPolicy="PreferDualStack", ports=[{"port": 1}])
    create(lab, "apps/v1", "ReplicaSet", "idle", selector={"matchLabels": {"a": "b"}},
           template={"metadata": {"labels": {"a": "b"}}, "spec": {"schedulerName": "none", "containers": [{"name": "a", "image": "a"}]}})
    metric = {"type": "External", "external": {"metric": {"name": "a"}, "target": {"type": "Value", "value": "1"}}}
    create(lab, "autoscaling/v2", "HorizontalPodAutoscaler", "idle", maxReplicas=2, metrics=[metric],
           scaleTargetRef={"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "idle"})
    for name, text in [("pod/device", 'cannot get resource "resourceclaims"'), ("pod/image", "no volume plugin matched"), ("hpa/idle", "only Resource and")]:
        wait_for(lambda: text in lab.kubectl("events", "--for", name), f"the Event of {name}", 110)
    assert_equal(lab.kubectl("get", "service", "six", "-o", "jsonpath={.spec.ipFamilies[*]}"), "IPv4")
    assert_contains(lab.kubectl("get", "--raw", "/api/v1/namespaces/default/pods/image/resize", check=False).stderr, "cannot be resized")


if __name__ == "__main__":
    runner.main(__doc__, [streams, metrics, impostor, kube_proxy, kube_scheduler, csi_volumes, missing_features], always=[serving_certificate], make_lab=KubeletLab, members=["m1"], nodes=["a"])
