#!/bin/bash
# Applies, plans again and destroys resources in the cluster in $KUBECONFIG: opentofu.sh TOFU PLUGIN_DIRECTORY
set -euo pipefail
tofu=$1 plugins=$2 dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
# The provider takes the types of a manifest, such as that of `targetPort`, from the OpenAPI document.
cat >main.tf <<'END'
terraform {
  required_providers { kubernetes = { source = "registry.terraform.io/hashicorp/kubernetes" } }
}
resource "kubernetes_namespace_v1" "tofu" {
  metadata { name = "tofu" }
}
resource "kubernetes_manifest" "service" {
  manifest = {
    apiVersion = "v1", kind = "Service", metadata = { name = "web", namespace = "default" }
    spec = { ports = [
      { name = "number", port = 80, protocol = "TCP", targetPort = 8080 },
      { name = "name", port = 81, protocol = "TCP", targetPort = "http" },
    ] }
  }
}
resource "kubernetes_manifest" "deployment" {
  manifest = {
    apiVersion = "apps/v1", kind = "Deployment", metadata = { name = "tofu", namespace = "default" }
    spec = {
      selector = { matchLabels = { app = "tofu" } }
      template = {
        metadata = { labels = { app = "tofu" } }
        spec = { containers = [{
          name = "web", image = "nginx", resources = { limits = { memory = "64Mi" } }
          readinessProbe = { httpGet = { path = "/", port = 8080 } }
        }] }
      }
    }
  }
}
END
export KUBE_CONFIG_PATH=$KUBECONFIG HOME=$dir TF_CLI_ARGS=-no-color
"$tofu" init -plugin-dir="$plugins"
"$tofu" apply -auto-approve
# Exits with 2 if anything would change again.
"$tofu" plan -detailed-exitcode
"$tofu" destroy -auto-approve
