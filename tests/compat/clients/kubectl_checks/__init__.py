"""All checks by name."""
from . import access, api, apply, create, custom_resources, deletion, lists, nodes, objects, validation, workloads

CHECKS = {
    name: function
    for module in (objects, apply, create, validation, deletion, lists, workloads, nodes, access, api, custom_resources)
    for name, function in vars(module).items()
    if callable(function) and function.__module__ == module.__name__ and not name.startswith("_")
}
