#!/usr/bin/env python3
"""Checks a cluster of one node, whose pods no other node can serve while the agent is away. Requires root.

  tests/system/nodes/lone_node.py --tripod target/debug/tripod --kubectl target/tools/kubectl/bin/kubectl [CHECK...]
"""

import runner
from lab import EXTERNAL_IP, wait_for
from networking import pod, service, tenant
from tools import assert_equal


def standbys(lab):
    return lab.machines["a"].run("pgrep", "-xf", "tripod dns-standby", check=False).stdout.split()


def dns_without_agent(lab):
    """Pods keep DNS and the API proxy after the agent is killed or stopped, and the next agent ends the standby."""
    machine = lab.machines["a"]
    with tenant(lab, "lone") as t:
        t.run(pod("client", "a", "client"))
        for signal in ("kill", "term"):
            wait_for(lambda: len(standbys(lab)) == 1, "one standby")
            (standby,) = standbys(lab)
            machine.run("pkill", f"-{signal.upper()}", "-f", f"^{lab.tripod} node ")
            lab.agents["a"].wait()
            t.apply(service(signal, "client"))
            address = t.cluster_ip(signal)
            for transport in ("+notcp", "+tcp"):
                wait_for(lambda: t.dig("client", transport, f"{signal}.lone.svc.cluster.local") == f"{address}\n", "the new Service's name")
            wait_for(lambda: t.dig("client", "example.com") == f"{EXTERNAL_IP}\n", "an external name")
            assert_equal(t.output("client", "curl", "-sk", "--noproxy", "*", "-m", "30", "https://10.96.0.10:6443/livez"), "ok")
            lab.start_agent("a")
            wait_for(lambda: standby not in standbys(lab), "the end of the former standby")
            wait_for(lambda: t.dig("client", f"{signal}.lone.svc.cluster.local") == f"{address}\n", "the new agent's answer")


def tables_are_repaired(lab):
    """The agent restores its tables and its rules in the FORWARD chain after they are flushed, and adds none twice."""
    machine = lab.machines["a"]
    with tenant(lab, "repair") as t:
        t.run(pod("web", "a", "web"))
        machine.sh("nft flush table ip tripod; nft delete table bridge tripod-sources; iptables -D FORWARD 1")
        restored = lambda ruleset: all(part in ruleset for part in ("vmap @services", f"arp saddr ip {t.ip('web')} ", "tripod-in", "tripod-out"))
        wait_for(lambda: restored(machine.sh("nft list ruleset")), "the rules")
        assert_equal(machine.sh("iptables -S FORWARD").count("tripod-"), 2)


if __name__ == "__main__":
    runner.main(__doc__, [dns_without_agent, tables_are_repaired], members=["m1"], nodes=["a"])
