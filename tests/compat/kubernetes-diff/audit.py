#!/usr/bin/env python3
"""Sends the same requests to kube-apiserver and Tripod, and compares their audit events. Run by pair.sh."""

import json
import os
import re
import subprocess
import sys
import time
import uuid

kubectl, logs = sys.argv[1], os.environ["AUDIT_DIR"]
COMMANDS = f"""\
create namespace audited
-n audited create secret generic one --from-literal=password=hunter2
-n audited create secret generic one --from-literal=password=hunter2
-n audited get secret one
-n audited get secrets -l a=b
-n audited label secret one a=b
-n audited get secret missing
-n audited get secret one --as=mallory --as-group=intruders
-n audited get secret one --token=wrong
-n audited create deployment web --image=nginx
-n audited scale deployment web --replicas=2
get --raw /api/v1/namespaces/audited/secrets?watch=true&timeoutSeconds=1
get --raw /api/v1/namespaces/audited/pods/p/exec?a={"x" * 2000}&command=hidden
delete --raw /api/v1/namespaces/audited/secrets/one?a={"x" * 2000}&dryRun=All
-n audited delete secret one --wait=false
delete --raw /api/v1/namespaces/audited/configmaps
get --raw /audited --as=mallory
get namespace audited"""
MICRO_TIME = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z"


def comparable(event):
    uuid.UUID(event.pop("auditID"))
    for field in ["requestReceivedTimestamp", "stageTimestamp"]:
        assert re.fullmatch(MICRO_TIME, event.pop(field)), field
    event["responseStatus"] = event["responseStatus"]["code"]
    event["annotations"] = event.get("annotations", {}).get("authorization.k8s.io/decision")
    # The admin has a token on one server and a certificate on the other.
    event["user"].pop("extra", None)
    event["user"].get("groups", []).sort()
    for field in ["uid", "resourceVersion"]:
        event.get("objectRef", {}).pop(field, None)
    return event


def events(name):
    """Returns the events of COMMANDS, once the last one is logged."""
    for _ in range(300):
        text = open(f"{logs}/{name}.log").read()
        assert "hunter2" not in text and "aHVudGVyMg" not in text
        found = [json.loads(line) for line in text.splitlines(keepends=True) if line.endswith("\n")]
        found = [event for event in found if event.get("userAgent", "").startswith("kubectl/")]
        found = [
            comparable(event)
            for event in found
            if "audited" in event["requestURI"] + event.get("objectRef", {}).get("name", "")
            # Tripod logs a watch only when it starts.
            and (event["verb"], event["stage"]) != ("watch", "ResponseComplete")
            # It logs a refused exec only when it is complete.
            and (event.get("objectRef", {}).get("subresource"), event["stage"]) != ("exec", "ResponseStarted")
        ]
        if found and found[-1]["requestURI"] == "/api/v1/namespaces/audited":
            if found[-1]["responseStatus"] == 200:
                return found
        time.sleep(0.1)
    sys.exit(f"{name} did not log the last request")


for kubeconfig in [os.environ["A"], os.environ["B"]]:
    for command in COMMANDS.splitlines():
        arguments = command.split()
        if "--token=wrong" in arguments:  # Without the kubeconfig's client certificate.
            server = re.search(r'server: "?([^\s",]+)', open(kubeconfig).read())[1]
            arguments += ["--kubeconfig=/dev/null", f"--server={server}", "--insecure-skip-tls-verify"]
        environment = {"KUBECONFIG": kubeconfig, "HOME": logs}
        subprocess.run([kubectl, *arguments], env=environment, capture_output=True, timeout=60)

expected, actual = events("a"), events("b")
for event in expected:
    if event not in actual:
        print("only kube-apiserver:", json.dumps(event, sort_keys=True))
for event in actual:
    if event not in expected:
        print("only Tripod:        ", json.dumps(event, sort_keys=True))
print(f"{len(expected)} events of kube-apiserver, {len(actual)} of Tripod")
sys.exit(expected != actual or len(expected) < 14)
