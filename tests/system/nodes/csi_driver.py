"""A CSI node plugin whose volumes hold one file. It needs `grpcio`, and encodes its few messages by hand.

Source of the field numbers: csi.proto, and the kubelet's pluginregistration/v1/api.proto.
"""

import concurrent.futures
import pathlib
import shutil

import grpc

NAME, SOCKET = "files.lab.test", "/var/lib/kubelet/plugins_registry/files.sock"


def encode(*strings):
    """Encodes short strings as the fields 1, 2 and so on."""
    return b"".join(bytes([number << 3 | 2, len(text)]) + text.encode() for number, text in enumerate(strings, 1))


def target(request):
    """Returns the target path of a request, which is its only string that ends in /mount."""
    return pathlib.Path(request[request.index(b"/var/lib/kubelet/pods/"):request.index(b"/mount") + 6].decode())


def publish(request):
    target(request).mkdir(exist_ok=True)
    (target(request) / "note").write_text("published")


SERVICES = {
    "pluginregistration.Registration": {"GetInfo": lambda _: encode("CSIPlugin", NAME, SOCKET, "1.0.0"), "NotifyRegistrationStatus": lambda _: None},
    "csi.v1.Node": {"NodeGetInfo": lambda _: encode("a"), "NodeGetCapabilities": lambda _: None, "NodePublishVolume": publish,
                    "NodeUnpublishVolume": lambda request: shutil.rmtree(target(request), ignore_errors=True)},
}
handler = lambda method: grpc.unary_unary_rpc_method_handler(lambda request, _: method(request) or b"")
server = grpc.server(concurrent.futures.ThreadPoolExecutor(4), [
    grpc.method_handlers_generic_handler(service, {name: handler(method) for name, method in methods.items()}) for service, methods in SERVICES.items()])
server.add_insecure_port(f"unix:{SOCKET}")
server.start()
server.wait_for_termination()
