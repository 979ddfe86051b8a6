"""A kopf operator for Widgets, with a mutating and a validating webhook. tests/compat/kopf.rs runs it.

kopf registers the webhooks itself. Their certificate files are in the working directory.
"""

import kopf


@kopf.on.startup()
def configure(settings, **_):
    settings.admission.managed = "widgets.example.com"
    settings.admission.server = kopf.WebhookServer(
        addr="127.0.0.1", cafile="ca.crt", certfile="webhook.crt", pkeyfile="webhook.key"
    )


@kopf.on.mutate("widgets", operations=["CREATE"])
def defaultcolor(spec, patch, userinfo, **_):
    patch.metadata.annotations["example.com/creator"] = userinfo["username"]
    if "color" not in spec:
        patch.spec["color"] = "blue"


@kopf.on.validate("widgets", operations=["CREATE", "UPDATE"])
def checksize(spec, warnings, **_):
    if spec["size"] > 10:
        raise kopf.AdmissionError("the widget is too large", code=403)
    if spec["size"] == 10:
        warnings.append("the widget is at its limit")


@kopf.on.create("widgets")
@kopf.on.update("widgets")
def render(body, spec, patch, **_):
    patch.status["summary"] = f"{spec['color']} {spec['size']}"
    kopf.info(body, reason="Rendered", message=patch.status["summary"])


@kopf.on.delete("widgets")
def release(body, **_):
    kopf.info(body, reason="Released", message="the finalizer ran")
