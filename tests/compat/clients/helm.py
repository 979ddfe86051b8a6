#!/usr/bin/env python3
"""Installs, upgrades, rolls back and uninstalls the chart in chart/ with unmodified Helm 4, which uses server-side apply.

Usage: helm.py HELM KUBECTL KUBECONFIG
"""
import json
import os
import pathlib
import subprocess
import sys
import tempfile

from kubectl_checks.kube import Kube

CHART = pathlib.Path(__file__).with_name("chart")
NAMESPACE = "helm"
WAIT = ("--wait", "--timeout=120s")


def check(helm_path, kubectl_path, kubeconfig, home):
    kube = Kube(kubectl_path, kubeconfig, NAMESPACE, home, cache=home / "cache")

    def helm(*arguments):
        environment = {"PATH": os.environ["PATH"], "HOME": str(home), "KUBECONFIG": kubeconfig}
        command = [helm_path, f"--namespace={NAMESPACE}", *arguments]
        return subprocess.run(command, env=environment, check=True, text=True, stdout=subprocess.PIPE).stdout

    def expect(step, init_containers, env, has_probe, has_settings):
        deployment = kube.json("get", "deployment/shop", "--show-managed-fields")
        managers = [(entry["manager"], entry["operation"]) for entry in deployment["metadata"]["managedFields"]]
        assert ("helm", "Apply") in managers, f"{step}: {managers}"
        pod = deployment["spec"]["template"]["spec"]
        container = pod["containers"][0]
        actual = (
            [entry["name"] for entry in pod["initContainers"]],
            [entry["name"] for entry in container["env"]],
            "livenessProbe" in container,
            bool(kube("get", "configmap/settings", "--ignore-not-found")),
        )
        assert actual == (init_containers, env, has_probe, has_settings), f"{step}: {actual}"
        assert pod["automountServiceAccountToken"] is False and pod["terminationGracePeriodSeconds"] == 0, f"{step}: {pod}"
        print(f"ok   {step}", flush=True)

    assert helm("version", "--short").startswith("v4."), "this is not Helm 4"
    helm("install", "shop", CHART, "--create-namespace", *WAIT)
    expect("install", ["backup", "migrate"], ["A", "B", "C"], True, True)
    assert kube.field("deployment/shop", ".status.availableReplicas") == "1"
    address = kube.field("service/shop", ".spec.clusterIP")

    helm("upgrade", "shop", CHART, "--set=initContainers={migrate,backup},env={C,A,B}", *WAIT)
    expect("upgrade that reorders lists", ["migrate", "backup"], ["C", "A", "B"], True, True)

    helm("upgrade", "shop", CHART, "--reuse-values", "--set=probe=false,settings=false,env={C,B}", *WAIT)
    expect("upgrade that removes a probe, a variable and an object", ["migrate", "backup"], ["C", "B"], False, False)

    helm("rollback", "shop", "1", *WAIT)
    expect("rollback", ["backup", "migrate"], ["A", "B", "C"], True, True)
    assert kube.field("service/shop", ".spec.clusterIP") == address
    history = [release["status"] for release in json.loads(helm("history", "shop", "--output=json"))]
    assert history == ["superseded"] * 3 + ["deployed"], history

    helm("uninstall", "shop", *WAIT)
    kube.wait_until("the release's objects to go", lambda: not kube("get", "all,rolebindings,secrets", "--output=name"))
    print("ok   uninstall", flush=True)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="helm-") as directory:
        check(*sys.argv[1:], pathlib.Path(directory))
