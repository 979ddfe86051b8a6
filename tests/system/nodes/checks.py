#!/usr/bin/env python3
r"""Runs real containers on two nodes, driven by kubectl. Requires root and takes a few minutes.

  tests/system/nodes/checks.py --tripod target/debug/tripod --kubectl target/tools/kubectl/bin/kubectl \
    --client target/tools/rust-client/debug/kube-smoke [CHECK...]

Two machines, simulated with namespaces, join the cluster with `tripod node`. A third hosts three members, a registry
and kubectl. The nodes' FORWARD policy is DROP, as on a Docker host. With --keep the machines run until Ctrl-C.
"""

import json
import re
import subprocess
import time

import ingress  # noqa: F401, its checks register themselves
import networking  # noqa: F401
import runner
from lab import EXTERNAL_IP, MEMBERS, NODES, PRIVATE_REGISTRY, wait_for
from tools import CHECKS, assert_contains, assert_equal, check, exec_in, http_get, pods

WEB_MANIFEST = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 4
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 6
      topologySpreadConstraints:
      - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {app: web}}}
      containers:
      - name: web
        image: lab.test/web:1
        ports: [{containerPort: 80, name: http}]
        envFrom: [{configMapRef: {name: shop}}]
        readinessProbe: {httpGet: {path: /cgi-bin/who, port: http}, periodSeconds: 1}
        lifecycle: {preStop: {sleep: {seconds: 4}}}  # wait until every node has removed the endpoint
        resources: {limits: {cpu: 500m, memory: 64Mi}}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, targetPort: http, nodePort: 30080}]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: shop}
data: {COLOUR: green}
"""


@check
def apply_manifest(lab):
    """A manifest with a Deployment, a Service and a ConfigMap runs on both nodes."""
    lab.kubectl("apply", "-f", "-", input=WEB_MANIFEST)
    lab.kubectl("rollout", "status", "deployment/web", "--timeout=60s")
    assert_equal({pod["spec"]["nodeName"] for pod in pods(lab)}, set(NODES))


@check
def pod_network(lab):
    """Every pod reaches every other pod by IP without NAT."""
    all_pods = pods(lab)
    for source in all_pods:
        for target in all_pods:
            url = f"http://{target['status']['podIP']}/cgi-bin/who"
            response = exec_in(lab, source["metadata"]["name"], "wget", "-qO-", url)
            assert_contains(response, f"pod={target['metadata']['name']}", source["status"]["podIP"])


@check
def services(lab):
    """A Service is reachable by name and IP from pods, nodes and external hosts, and balances across all pods."""
    first = pods(lab)[0]["metadata"]["name"]
    names = {pod["metadata"]["name"] for pod in pods(lab)}
    script = "for n in $(seq 40); do wget -qO- http://web/cgi-bin/who; done"
    assert_equal(set(re.findall(r"pod=(\S+)", exec_in(lab, first, "sh", "-c", script))), names)
    address = lab.kubectl("get", "service", "web", "-o", "jsonpath={.spec.clusterIP}")
    assert_contains(http_get(lab.machines["a"], f"http://{address}/cgi-bin/who"), "pod=web-")
    for ip in NODES.values():
        assert_contains(http_get(lab.machines["lan"], f"http://{ip}:30080/cgi-bin/who"), "pod=web-")
    assert_contains(exec_in(lab, first, "nslookup", "web.default.svc.cluster.local"), address)
    assert_contains(exec_in(lab, first, "env"), "COLOUR=green", f"WEB_SERVICE_HOST={address}", "WEB_SERVICE_PORT=80", "KUBERNETES_SERVICE_HOST=10.96.0.1")


@check
def external_services(lab):
    """An external IP works through any node with session affinity, and an ExternalName resolves."""
    ip, selector = "198.51.100.7", {"app": "web"}
    spec = {"selector": selector, "ports": [{"port": 80, "targetPort": "http"}], "externalIPs": [ip], "sessionAffinity": "ClientIP"}
    lab.kubectl("create", "-f", "-", input=json.dumps({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "outer"}, "spec": spec}))
    responding_pods = lambda: set(re.findall(r"pod=(\S+)", http_get(lab.machines["lan"], f"http://{ip}/cgi-bin/who")))
    for via in NODES.values():
        lab.machines["lan"].sh(f"ip route replace {ip}/32 via {via}")
        wait_for(responding_pods, f"a response through {via}", 10)
        # As with kube-proxy, each node remembers its own clients.
        assert_equal(len(set.union(*(responding_pods() for _ in range(8)))), 1)
    lab.machines["lan"].sh(f"ip route delete {ip}/32")
    lab.kubectl("delete", "service", "outer")
    lab.kubectl("create", "service", "externalname", "elsewhere", "--external-name=www.example.com")
    pod = pods(lab)[0]["metadata"]["name"]
    # ping uses a stub resolver, which does not follow CNAMEs itself.
    ping_output = lambda: lab.kubectl("exec", pod, "--", "ping", "-c", "1", "-W", "1", "elsewhere", check=False).stdout
    wait_for(lambda: f"({EXTERNAL_IP})" in ping_output(), "the ExternalName to resolve", 10)
    lab.kubectl("delete", "service", "elsewhere")
    for name, expected in ("truncated", EXTERNAL_IP), ("broken", "SERVFAIL"):
        lab.kubectl("create", "service", "externalname", name, f"--external-name={name}.example.com")
        lookup = lambda: lab.kubectl("exec", pod, "--", "nslookup", "-type=a", f"{name}.default.svc.cluster.local", check=False).stdout
        wait_for(lambda: expected in lookup(), f"{expected} for a {name} upstream answer", 10)
        lab.kubectl("delete", "service", name)


@check
def dns(lab):
    """Headless Services have A and SRV records, and other names are forwarded upstream."""
    headless = {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "direct"}, "spec": {
        "clusterIP": "None", "selector": {"app": "web"}, "ports": [{"name": "http", "port": 80}]}}
    lab.kubectl("create", "-f", "-", input=json.dumps(headless))
    pod = pods(lab)[0]["metadata"]["name"]
    output = wait_for(lambda: exec_in(lab, pod, "nslookup", "direct.default.svc.cluster.local"), "a DNS record")
    assert_contains(output, *(item["status"]["podIP"] for item in pods(lab)))
    assert_contains(exec_in(lab, pod, "nslookup", "-type=srv", "_http._tcp.direct.default.svc.cluster.local"), " 80 ")
    assert_contains(exec_in(lab, pod, "nslookup", "www.example.com"), EXTERNAL_IP)


@check
def without_endpoints(lab):
    """Requests to a Service without endpoints or to an unknown name fail immediately."""
    lab.kubectl("create", "service", "clusterip", "empty", "--tcp=80:80")
    first = pods(lab)[0]["metadata"]["name"]
    for url in ("http://empty/", "http://nobody.default.svc.cluster.local/"):
        def fails_fast():
            started = time.monotonic()
            result = lab.kubectl("exec", first, "--", "wget", "-qO-", url, check=False)
            return result.returncode != 0 and time.monotonic() - started < 3
        wait_for(fails_fast, f"{url} to fail fast", 10)


@check
def logs(lab):
    """Logs are available through every member and support --tail and --follow."""
    pod = pods(lab)[0]["metadata"]["name"]
    lab.kubectl("run", "talk", "--image=lab.test/web:1", "--restart=Never", "--", "sh", "-c",
                "for n in 1 2 3 4 5 6; do echo line $n; sleep 0.5; done")
    lab.kubectl("wait", "--for=jsonpath={.status.containerStatuses[0].containerID}", "pod/talk", "--timeout=20s")
    assert_contains(lab.kubectl("logs", "-f", "talk"), *(f"line {n}\n" for n in range(1, 7)))
    for member in MEMBERS:
        assert_equal(lab.kubectl("logs", "talk", "--tail=2", member=member), "line 5\nline 6\n")
    # Log collectors parse the pod name from the symlink name.
    assert_equal([len(list(lab.machines[name].dir.glob("log/containers/talk_default_talk-*.log"))) for name in NODES].count(1), 1)
    result = lab.kubectl("logs", pod, "-c", "nothing", check=False)
    assert_contains(result.stderr, f"container nothing is not valid for pod {pod}")


@check
def exec_(lab):
    """exec works through every member and relays stdin, stdout, stderr and the exit code."""
    pod = pods(lab)[0]["metadata"]["name"]
    for member in MEMBERS:
        assert_equal(lab.kubectl("exec", pod, "--", "hostname", member=member), f"{pod}\n")
    result = lab.kubectl("exec", "-i", pod, "--", "sh", "-c", "wc -c; echo bad >&2; exit 7", input="x" * 100_000, check=False)
    assert_equal((result.returncode, result.stdout, result.stderr.splitlines()[0]), (7, "100000\n", "bad"))
    assert_contains(lab.kubectl("exec", pod, "--", "nothing", check=False).stderr, "nothing")
    # containerd's streaming server truncates the first input, and hangs on the second.
    text = "x" * 3_000_000
    lab.kubectl("exec", "-i", pod, "--", "sh", "-c", "cat > /tmp/input", input=text)
    assert_equal(exec_in(lab, pod, "sh", "-c", "wc -c < /tmp/input; rm /tmp/input"), f"{len(text)}\n")
    assert_equal(lab.kubectl("exec", "-i", pod, "--", "head", "-c", "3", input=text), "xxx")


@check
def copy(lab):
    """kubectl cp copies files to and from a container."""
    pod, text = pods(lab)[0]["metadata"]["name"], "a line\n" * 50_000
    (lab.dir / "there.txt").write_text(text)
    lab.kubectl("cp", lab.dir / "there.txt", f"{pod}:/tmp/there.txt")
    lab.kubectl("cp", f"{pod}:/tmp/there.txt", lab.dir / "back.txt")
    assert_equal((lab.dir / "back.txt").read_text(), text)


@check
def port_forward(lab):
    """One port-forward session serves multiple connections."""
    pod = pods(lab)[0]["metadata"]["name"]
    environment = {"KUBECONFIG": str(lab.kubeconfig), "HOME": str(lab.dir), "KUBERC": "off"}
    command = lab.machines["lan"].command(lab.kubectl_path, "port-forward", f"pod/{pod}", "8080:80")
    process = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    try:
        assert_contains(process.stdout.readline(), "Forwarding from 127.0.0.1:8080 -> 80")
        for _ in range(5):
            assert_contains(http_get(lab.machines["lan"], "http://127.0.0.1:8080/cgi-bin/who"), f"pod={pod}")
    finally:
        process.kill()


@check
def proxy(lab):
    """Members, which have no route to pods, proxy to pods on both nodes and to their Service."""
    for pod in pods(lab):
        name = pod["metadata"]["name"]
        assert_contains(lab.kubectl("get", "--raw", f"/api/v1/namespaces/default/pods/{name}/proxy/cgi-bin/who"), f"pod={name}")
    assert_contains(lab.kubectl("get", "--raw", "/api/v1/namespaces/default/services/web:80/proxy/cgi-bin/who"), "pod=web-")


@check
def terminal(lab):
    """An exec session with a TTY gets the terminal size, and the agent keeps running after it exits."""
    pod = pods(lab)[0]["metadata"]["name"]
    shell = f"stty rows 33 cols 99; KUBECONFIG={lab.kubeconfig} {lab.kubectl_path} exec -it {pod} -- sh"
    script = f"(sleep 2; echo stty size; sleep 1; echo exit 3; sleep 1) | script -qec '{shell}' /dev/null"
    result = lab.machines["lan"].run("sh", "-c", script, check=False)
    assert_contains(result.stdout, "33 99", "exit code 3")
    assert_equal(exec_in(lab, pod, "hostname"), f"{pod}\n")


@check
def attach(lab):
    """kubectl run -i --rm forwards stdin until EOF and returns the pod's output and exit code."""
    run = ["run", "-i", "--rm", "--quiet", "--image=lab.test/web:1", "--restart=Never"]
    assert_equal(lab.kubectl(*run, "sums", "--", "md5sum", input="hello\n"), "b1946ac92492d2347c6235b4d2611184  -\n")
    assert_equal(lab.kubectl(*run, "ends", "--", "sh", "-c", "sleep 1; exit 4", check=False).returncode, 4)


@check
def spdy_clients(lab):
    """exec and port-forward work for clients without WebSocket support."""
    pod = pods(lab)[0]["metadata"]["name"]
    kubectl = f"KUBECONFIG={lab.kubeconfig} KUBECTL_REMOTE_COMMAND_WEBSOCKETS=false KUBECTL_PORT_FORWARD_WEBSOCKETS=false {lab.kubectl_path}"
    run = lambda script: lab.machines["lan"].run("sh", "-c", script, check=False)
    result = run(f"head -c 1000000 /dev/zero | {kubectl} exec -v=8 -i {pod} -- sh -c 'wc -c; exit 5'")
    assert_equal((result.returncode, result.stdout), (5, "1000000\n"))
    assert_contains(result.stderr, 'verb="POST"')
    forwarded = run(f"{kubectl} port-forward pod/{pod} 8090:80 >&2 & for n in $(seq 50); do wget -qO- http://127.0.0.1:8090/cgi-bin/who && break; sleep 0.2; done; kill $!")
    assert_contains(forwarded.stdout, f"pod={pod}")


@check
def ephemeral_container(lab):
    """An ephemeral container shares the target's processes and network, and its logs are available."""
    pod = pods(lab)[0]["metadata"]["name"]
    command = ["sh", "-c", "ps; wget -qO- http://127.0.0.1/cgi-bin/who"]
    lab.kubectl("debug", pod, "--image=lab.test/web:1", "--container=look", "--target=web", "--", *command)
    wait_for(lambda: f"pod={pod}" in lab.kubectl("logs", pod, "-c", "look", check=False).stdout, "the debug container's output", 20)
    assert_contains(lab.kubectl("logs", pod, "-c", "look"), "httpd")


@check
def image_pull_secret(lab):
    """An image in a private registry requires a pull secret."""
    run = lambda name, extra: lab.kubectl("run", name, f"--image={PRIVATE_REGISTRY}/web:1", f"--overrides={json.dumps({'spec': extra})}")
    run("stranger", {})
    reason = "jsonpath={.status.containerStatuses[0].state.waiting.reason}"
    wait_for(lambda: lab.kubectl("get", "pod", "stranger", "-o", reason) in ("ErrImagePull", "ImagePullBackOff"), "an image pull error", 20)
    lab.kubectl("create", "secret", "docker-registry", "door-key", f"--docker-server={PRIVATE_REGISTRY}", "--docker-username=reader", "--docker-password=sesame")
    run("reader", {"imagePullSecrets": [{"name": "door-key"}]})
    lab.kubectl("wait", "pod/reader", "--for=condition=Ready", "--timeout=20s")
    lab.kubectl("delete", "pod", "stranger", "reader", "--now")


@check
def log_rotation_and_image_gc(lab):
    """Large logs are rotated, those of a finished pod stay readable, and unused images are garbage-collected."""
    script = "yes $(seq -s , 60) | head -c 11000000; while :; do echo now $(date +%s); sleep 0.2; done"
    lab.kubectl("run", "finished", "--image=lab.test/web:1", "--restart=Never", "--", "sh", "-c", script.split(";")[0] + "; echo; echo end")
    lab.kubectl("wait", "pod/finished", "--for=jsonpath={.status.phase}=Succeeded", "--timeout=60s")
    lab.kubectl("run", "chatty", "--image=lab.test/web:1", "--", "sh", "-c", script)
    overrides = json.dumps({"spec": {"nodeName": "b"}})
    lab.kubectl("run", "once", "--image=lab.test/once:1", "--restart=Never", f"--overrides={overrides}")
    lab.kubectl("wait", "pod/once", "--for=condition=Ready", "--timeout=20s")
    images = lambda: lab.machines["b"].run("ctr", "--address", lab.machines["b"].dir / "c.sock", "--namespace", "k8s.io", "images", "list", "-q").stdout
    assert_contains(images(), "lab.test/once:1", "lab.test/web:")
    lab.kubectl("delete", "pod", "once", "--now")
    wait_for(lambda: "lab.test/once:1" not in images(), "removal of the unused image", 20)
    assert_contains(images(), "lab.test/web:")
    wait_for(lambda: any(list(lab.machines[name].dir.glob("log/pods/*/chatty/0.log.*")) for name in NODES), "log rotation", 30)
    last_line = lambda: lab.kubectl("logs", "chatty", "--tail=1")
    first = last_line()
    assert_contains(first, "now ")
    wait_for(lambda: last_line() != first, "new lines", 5)
    assert_equal(len(lab.kubectl("logs", "chatty", "--limit-bytes=300000").splitlines()[0]), len(",".join(map(str, range(1, 61)))))
    assert_equal(lab.kubectl("logs", "finished", "--tail=1"), "end\n")
    lab.kubectl("delete", "pod", "chatty", "finished", "--now")


@check
def container_restart(lab):
    """A killed container restarts in the same pod with the same IP."""
    pod = pods(lab)[0]
    name, ip = pod["metadata"]["name"], pod["status"]["podIP"]
    # Kill it from the host, because PID 1 cannot be killed from inside its container.
    lab.machines[pod["spec"]["nodeName"]].sh(f"kill -9 $(grep -l 'HOSTNAME={name}' /proc/[0-9]*/environ | cut -d/ -f3)")
    status = lambda: next(item for item in pods(lab) if item["metadata"]["name"] == name)["status"]
    wait_for(lambda: status()["containerStatuses"][0]["restartCount"] == 1 and status()["containerStatuses"][0]["ready"], "a restart", 20)
    assert_equal(status()["podIP"], ip)


@check
def force_delete(lab):
    """Force-deleting a pod also stops its containers."""
    lab.kubectl("run", "stubborn", "--image=lab.test/web:1", "--restart=Never", "--", "sleep", "98765")
    lab.kubectl("wait", "pod/stubborn", "--for=condition=Ready", "--timeout=20s")
    is_running = lambda: any(machine.run("pgrep", "-f", "^sleep 98765", check=False).returncode == 0 for machine in lab.machines.values())
    assert_equal(is_running(), True)
    lab.kubectl("delete", "pod", "stubborn", "--force", "--grace-period=0")
    wait_for(lambda: not is_running(), "the container to stop", 15)


@check
def rolling_update(lab):
    """A rolling update completes without failed requests."""
    address = lab.kubectl("get", "service", "web", "-o", "jsonpath={.spec.clusterIP}")
    loop = f"while [ ! -e {lab.dir}/stop ]; do wget -T 2 -t 1 -qO- http://{address}/cgi-bin/who || echo FAILED; sleep 0.02; done"
    client = subprocess.Popen(lab.machines["a"].command("sh", "-c", loop), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
    lab.kubectl("set", "image", "deployment/web", "web=lab.test/web:2")
    lab.kubectl("rollout", "status", "deployment/web", "--timeout=60s")
    wait_for(lambda: len(pods(lab)) == 4, "deletion of the old pods")
    (lab.dir / "stop").touch()
    responses = client.communicate(timeout=10)[0]
    assert_contains(responses.splitlines()[-1], "release=2")
    assert_equal(responses.count("FAILED"), 0)


@check
def in_cluster_api_access(lab):
    """A pod's token and CA certificate give access to the Kubernetes API, subject to RBAC."""
    pod = pods(lab)[0]["metadata"]["name"]
    mount_path = "/var/run/secrets/kubernetes.io/serviceaccount"
    token = exec_in(lab, pod, "cat", f"{mount_path}/token")
    ca_file = lab.dir / "authority.crt"
    ca_file.write_text(exec_in(lab, pod, "cat", f"{mount_path}/ca.crt"))
    call = lambda path: lab.machines["a"].run(
        "curl", "-sS", "--cacert", ca_file, "-H", f"Authorization: Bearer {token}", f"https://10.96.0.1{path}").stdout
    assert_contains(call("/api/v1/namespaces/default/pods"), 'cannot list resource \\"pods\\"', "system:serviceaccount:default:default")
    lab.kubectl("create", "rolebinding", "readers", "--clusterrole=view", "--serviceaccount=default:default")
    wait_for(lambda: pod in call("/api/v1/namespaces/default/pods"), "the permission", 5)
    # A standard client library connects with the in-cluster configuration.
    lab.kubectl("create", "rolebinding", "workers", "--clusterrole=cluster-admin", "--serviceaccount=default:default")
    credentials_dir = lab.machines["a"].dir / "given"
    credentials_dir.mkdir()
    for name, text in (("token", token), ("ca.crt", ca_file.read_text()), ("namespace", "default")):
        (credentials_dir / name).write_text(text)
    lab.machines["a"].sh(f"mkdir -p {mount_path}; mount --bind {credentials_dir} {mount_path}")
    env = {"KUBERNETES_SERVICE_HOST": "10.96.0.1", "KUBERNETES_SERVICE_PORT": "443", "HOME": str(lab.dir)}
    assert_contains(lab.machines["a"].run(lab.client_path, "lab.test/web:1", env=env).stdout, "kube ok")


@check
def single_machine(lab):
    """Quick start: one machine runs both the server and a node, and its state survives a restart."""
    lab.boot("c", "192.168.77.3")
    machine = lab.machines["c"]
    in_machine_dir = ["sh", "-c", f'cd {machine.dir} && exec "$0" "$@"']
    config = f"KUBECONFIG={machine.dir}/tripod-data/kubeconfig"
    kubectl = lambda *args, **options: machine.run("env", config, f"HOME={lab.dir}", "KUBERC=off", lab.kubectl_path, *args, **options)
    start = lambda: machine.start("tripod", *in_machine_dir, lab.tripod)
    start()
    wait_for(lambda: kubectl("get", "nodes", "--no-headers").stdout.count(" Ready ") == 3, "simulated nodes")
    kubectl("create", "deployment", "hello", "--image=lab.test/web:1", "--replicas=3")
    kubectl("rollout", "status", "deployment/hello", "--timeout=30s")
    # Completed pods must not block the removal of a simulated node.
    kubectl("create", "job", "once", "--image=lab.test/web:1", "--", "true")
    kubectl("wait", "job/once", "--for=condition=Complete", "--timeout=30s")
    kubectl("config", "set-context", "--current", "--namespace=default")
    agent = [*in_machine_dir, lab.tripod, "node", "--name", "here", "--data-dir", machine.dir / "node",
             "--containerd", machine.dir / "c.sock", "--registries", machine.dir / "certs.d"]
    # If the host network overlaps the pod CIDR, the agent must fail instead of breaking connectivity.
    machine.sh("ip link add odd type bridge; ip addr add 10.244.9.1/16 dev odd; ip link set odd up")
    result = machine.run(*agent, check=False, timeout=30)
    assert_contains(result.stdout + result.stderr, "overlaps the cluster range 10.244.0.0/16", "--pod-network")
    machine.sh("ip link delete odd")
    machine.start("agent", *agent)
    pod_format = "jsonpath={range .items[*]}{.metadata.uid} {.spec.nodeName} {.status.containerStatuses[0].containerID} {.status.phase}{'\\n'}{end}"
    all_pods = lambda: sorted(kubectl("get", "pods", "-l", "app", "-o", pod_format).stdout.splitlines())
    on_real_node = lambda count: len(all_pods()) == count and all(" here containerd://" in pod and "Running" in pod for pod in all_pods())
    wait_for(lambda: on_real_node(3), "the pods on the real node", 40)
    wait_for(lambda: "simulated" not in kubectl("get", "nodes").stdout, "removal of the simulated nodes", 20)
    kubectl("apply", "-f", "-", input=WEB_MANIFEST)
    kubectl("rollout", "status", "deployment/web", "--timeout=40s")
    assert_contains(kubectl("exec", "deployment/web", "--", "wget", "-qO-", "http://web/cgi-bin/who").stdout, "pod=web-")
    address = kubectl("get", "service", "web", "-o", "jsonpath={.spec.clusterIP}").stdout
    assert_contains(http_get(machine, f"http://{address}/cgi-bin/who"), "pod=web-")
    before = all_pods()
    machine.run("pkill", "-INT", "-x", "-f", str(lab.tripod))
    wait_for(lambda: kubectl("get", "pods", check=False).returncode != 0, "the server to stop")
    start()
    wait_for(lambda: kubectl("exec", "deployment/hello", "--", "hostname").stdout.startswith("hello-"), "exec to work after the restart")
    assert_equal(all_pods(), before)
    # User changes to the kubeconfig are preserved.
    assert_contains(kubectl("config", "get-contexts").stdout, "default")
    machine.kill()
    del lab.machines["c"]


@check
def agent_restart(lab):
    """A restarted agent adopts its running containers."""
    before = {pod["metadata"]["uid"]: pod["status"]["containerStatuses"][0]["containerID"] for pod in pods(lab)}
    overrides = json.dumps({"spec": {"nodeName": "a"}})
    lab.kubectl("run", "stray", "--image=lab.test/web:1", "--restart=Never", f"--overrides={overrides}", "--", "sleep", "98764")
    # This pod gets a directory with a mounted token, but no sandbox.
    stuck = {"name": "stuck", "image": "lab.test/web:1", "volumeMounts": [{"name": "lost", "mountPath": "/lost"}]}
    overrides = json.dumps({"spec": {"nodeName": "a", "containers": [stuck], "volumes": [{"name": "lost", "secret": {"secretName": "none-such"}}]}})
    uid = lab.kubectl("run", "stuck", "--image=lab.test/web:1", f"--overrides={overrides}", "-o", "jsonpath={.metadata.uid}")
    wait_for(lambda: uid in lab.machines["a"].sh("cat /proc/mounts"), "the token of the stuck pod")
    lab.kubectl("wait", "pod/stray", "--for=condition=Ready", "--timeout=20s")
    lab.agents["a"].kill()
    lab.machines["a"].run("pkill", "-9", "-f", "tripod node")
    # The agent misses these deletions.
    lab.kubectl("delete", "pod", "stray", "stuck", "--force", "--grace-period=0")
    lab.start_agent("a")
    wait_for(lambda: lab.machines["a"].run("pgrep", "-f", "^sleep 98764", check=False).returncode != 0, "the deleted pod to stop", 15)
    wait_for(lambda: not (lab.machines["a"].dir / "node/pods" / uid).exists(), "the removal of the stuck pod's directory")
    time.sleep(4)
    assert_equal({pod["metadata"]["uid"]: pod["status"]["containerStatuses"][0]["containerID"] for pod in pods(lab)}, before)
    assert_contains(lab.kubectl("exec", next(pod["metadata"]["name"] for pod in pods(lab) if pod["spec"]["nodeName"] == "a"), "--", "hostname"), "web-")


@check
def member_failure(lab):
    """Nodes and pods keep working after the leader fails, even if an agent configured with only that member
    restarts."""
    lab.members["m1"].kill()
    lab.machines["lan"].run("pkill", "-9", "-f", "--", "--name=m1 ")
    lab.agents["a"].kill()
    lab.machines["a"].run("pkill", "-9", "-f", "tripod node")
    lab.start_agent("a")
    lab.kubeconfig = lab.kubeconfig_for("m2")
    lab.kubectl("scale", "deployment/web", "--replicas=6")
    lab.kubectl("rollout", "status", "deployment/web", "--timeout=30s")
    for pod in pods(lab):
        assert_contains(lab.kubectl("exec", pod["metadata"]["name"], "--", "hostname"), "web-")
    lab.start_member("m1")


@check
def center_failure(lab):
    """Pods in a center that loses power are rescheduled without the default five-minute delay. A node that was only
    partitioned keeps its containers."""
    # Three replicas fit on one node alongside its other pods.
    change = {"spec": {"replicas": 3, "template": {"spec": {"topologySpreadConstraints": None}}}}
    lab.kubectl("patch", "deployment/web", "-p", json.dumps(change))
    lab.kubectl("rollout", "status", "deployment/web", "--timeout=60s")
    statuses_on = lambda node: {pod["metadata"]["name"]: pod["status"]["containerStatuses"][0] for pod in pods(lab)
                       if pod["spec"].get("nodeName") == node and "deletionTimestamp" not in pod["metadata"]
                       and pod["status"].get("containerStatuses")}
    assert_equal((len(statuses_on("a")) > 0, len(statuses_on("b")) > 0), (True, True))
    before = {name: status["containerID"] for name, status in statuses_on("a").items()}
    lab.machines["lan"].sh("ip link set dev to-a down")
    lab.machines["b"].kill()
    lab.members["m3"].kill()
    lab.machines["lan"].run("pkill", "-9", "-f", "--", "--name=m3 ")
    lab.kubectl("wait", "--for=condition=Ready=Unknown", "node/a", "node/b", "--timeout=70s")
    lab.machines["lan"].sh("ip link set dev to-a up")
    wait_for(lambda: len(statuses_on("a")) == 3 and all(status["ready"] for status in statuses_on("a").values()), "pods on the remaining node", 40)
    assert_equal({name: statuses_on("a")[name]["containerID"] for name in before}, before)
    lab.kubectl("wait", "--for=condition=Ready", "node/a", "--timeout=20s")


if __name__ == "__main__":
    # The other checks depend on the objects that apply_manifest creates.
    runner.main(__doc__, CHECKS, always=[apply_manifest])
