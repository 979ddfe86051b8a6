"""Authentication and authorization."""
import base64
import json

from .kube import assert_contains

RBAC = "rbac.authorization.k8s.io"


def whoami_reports_user(kube):
    """auth whoami reports the current or impersonated user."""
    assert_contains(kube("auth", "whoami"), "Username", "system:authenticated")
    output = kube.json("auth", "whoami", "--as=eve", "--as-group=friends")
    info = output["status"]["userInfo"]
    assert info["username"] == "eve" and info["groups"] == ["friends", "system:authenticated"], info


def role_binding_grants_permissions(kube):
    """Requests are Forbidden until a binding allows them, and can-i agrees."""
    assert kube("auth", "can-i", "delete", "pods") == "yes"
    result = kube.run("auth", "can-i", "list", "pods", "--as=eve")
    assert (result.returncode, result.stdout.strip()) == (1, "no"), result
    assert kube.expect_error("get", "pods", "--as=eve") == (
        'Error from server (Forbidden): pods is forbidden: User "eve" cannot list resource "pods" in API group "" '
        f'in the namespace "{kube.namespace}"'
    )
    kube("create", "role", "reader", "--verb=list", "--resource=pods")
    kube("create", "rolebinding", "readers", "--role=reader", "--user=eve")
    kube.wait_until("the permission", lambda: kube.run("get", "pods", "--as=eve").returncode == 0)
    assert kube("auth", "can-i", "list", "pods", "--as=eve") == "yes"
    assert_contains(kube("auth", "can-i", "--list", "--as=eve"), "pods", "[list]")
    assert_contains(kube.expect_error("get", "pods", "-A", "--as=eve"), "at the cluster scope")


def rejects_role_escalation(kube):
    """A user cannot create a role with permissions that the user does not hold."""
    kube("create", "rolebinding", "admins", "--clusterrole=admin", "--user=eve")
    kube.wait_until("the permission", lambda: kube.run("get", "roles", "--as=eve").returncode == 0)
    kube("create", "role", "reader", "--verb=get", "--resource=pods", "--as=eve")
    output = kube.expect_error("create", "role", "nodes", "--verb=delete", "--resource=nodes", "--as=eve")
    assert_contains(output, "is attempting to grant RBAC permissions not currently held")


def rejects_binding_escalation(kube):
    """Write access to ClusterRoles and ClusterRoleBindings does not allow privilege escalation."""
    name = kube.namespace
    kinds = "--resource=clusterroles,clusterrolebindings"
    kube("create", "clusterrole", name, "--verb=get,list,create,update,patch", kinds)
    kube("create", "clusterrolebinding", name, f"--clusterrole={name}", f"--user={name}")
    kube("create", "clusterrolebinding", f"{name}-top", "--clusterrole=cluster-admin", "--user=boss")
    kube.wait_until("the permission", lambda: kube.run("get", "clusterroles", f"--as={name}").returncode == 0)
    # Apply only the subject to a binding that another user created.
    subject = {"kind": "User", "apiGroup": RBAC, "name": name}
    binding = {
        "apiVersion": f"{RBAC}/v1", "kind": "ClusterRoleBinding", "metadata": {"name": f"{name}-top"},
        "subjects": [subject],
    }
    apply_args = ["apply", "--server-side", "--force-conflicts", "--validate=false", f"--as={name}", "-f", "-"]
    assert_contains(kube.expect_error(*apply_args, stdin=binding), "not currently held")
    aggregate_args = ["create", "clusterrole", f"{name}-all", "--aggregation-rule=a=b", f"--as={name}"]
    assert_contains(kube.expect_error(*aggregate_args), "must have cluster-admin privileges to use the aggregationRule")
    # A role that does not exist yet could later be created with any permissions.
    missing_role_args = ["create", "clusterrolebinding", f"{name}-early", "--clusterrole=none-yet", f"--user={name}", f"--as={name}"]
    assert_contains(kube.expect_error(*missing_role_args), 'clusterroles.rbac.authorization.k8s.io "none-yet" not found')
    assert kube.run("auth", "can-i", "delete", "nodes", f"--as={name}").returncode == 1
    kube("delete", "clusterrolebinding", name, f"{name}-top")
    kube("delete", "clusterrole", name)


def deleting_secret_revokes_token(kube):
    """A manually created service account token is valid only while its Secret exists."""
    kube("create", "serviceaccount", "robot")
    secret_type = "kubernetes.io/service-account-token"
    meta = {"name": "robot-token", "annotations": {"kubernetes.io/service-account.name": "robot"}}
    kube.create({"apiVersion": "v1", "kind": "Secret", "type": secret_type, "metadata": meta})
    kube.wait_until("a token in the Secret", lambda: kube.field("secret/robot-token", ".data.token"))
    token = base64.b64decode(kube.field("secret/robot-token", ".data.token")).decode()
    review = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token}}

    def is_valid():
        _, response = kube.http("POST", "/apis/authentication.k8s.io/v1/tokenreviews", review)
        return response["status"].get("authenticated", False)

    kube.wait_until("a valid token", is_valid)
    kube("delete", "secret", "robot-token")
    kube.wait_until("token revocation", lambda: not is_valid())


def service_account_has_bound_permissions(kube):
    """A service account can be issued a token and has only the permissions bound to it."""
    kube("create", "serviceaccount", "robot")
    kube("create", "rolebinding", "robots", "--clusterrole=view", f"--serviceaccount={kube.namespace}:robot")
    token = kube("create", "token", "robot")
    name = f"system:serviceaccount:{kube.namespace}:robot"
    kube.wait_until("the permission", lambda: kube.run("auth", "can-i", "get", "pods", f"--as={name}").returncode == 0)
    assert kube.run("auth", "can-i", "get", "secrets", f"--as={name}").returncode == 1
    assert len(token.split(".")) == 3


def subject_access_review(kube):
    """SubjectAccessReview evaluates the permissions of another user."""
    spec = {"user": "eve", "resourceAttributes": {"verb": "get", "resource": "pods", "namespace": kube.namespace}}
    review = {"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview", "spec": spec}
    status, response = kube.http("POST", "/apis/authorization.k8s.io/v1/subjectaccessreviews", review)
    assert status == 201 and response["status"]["allowed"] is False, response
    spec["groups"] = ["system:masters"]
    _, response = kube.http("POST", "/apis/authorization.k8s.io/v1/subjectaccessreviews", json.dumps(review))
    assert response["status"]["allowed"] is True, response


def aggregated_servers_can_read_their_configuration(kube):
    """The Role that metrics-server and its like bind grants their ConfigMap, and no other."""
    name, user = "extension-apiserver-authentication", f"server-{kube.namespace}"
    binding = {"metadata": {"name": user}, "roleRef": {"kind": "Role", "name": f"{name}-reader"},
               "subjects": [{"kind": "User", "name": user}]}
    status, response = kube.http("POST", "/apis/rbac.authorization.k8s.io/v1/namespaces/kube-system/rolebindings", binding)
    assert status == 201, response

    def get(suffix):
        return kube.http("GET", f"/api/v1/namespaces/kube-system/configmaps{suffix}", Impersonate_User=user)[0]

    kube.wait_until("access to the ConfigMap", lambda: get(f"/{name}") == 200)
    assert (get(f"?fieldSelector=metadata.name%3D{name}"), get(""), get("/kube-root-ca.crt")) == (200, 403, 403)
    kube("delete", "rolebinding", user, "--namespace=kube-system")  # the next kubectl version reuses the cluster
