//! Reads and changes the host's links, IPv4 addresses, routes and neighbors over netlink.
//!
//! Every call has its own socket and a timeout, so a failed one cannot affect the next. Errors name
//! the operation and the kernel's reason. Deleting something that does not exist succeeds.
//!
//! Source: rtnetlink(7).

use std::{
    future::ready,
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use futures::TryStreamExt as _;
use ipnet::Ipv4Net;
use rtnetlink::{
    AddressMessageBuilder, Error, Handle, LinkBridge, LinkUnspec, LinkVxlan, NeighbourAddRequest,
    RouteMessageBuilder,
    packet_route::{
        AddressFamily,
        address::{AddressAttribute, AddressMessage, CacheInfo},
        link::{
            InfoData, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo, LinkLayerType, LinkMessage,
        },
        neighbour::NeighbourFlags,
        route::{RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteScope},
    },
};
use rustix::io::Errno;

/// The kernel answers at once, unless another program holds its lock on the network configuration.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The lifetime of an address that never expires, in seconds.
const FOREVER_S: u32 = u32::MAX;
/// The index of `lo` in every network namespace.
pub(crate) const LOOPBACK_INDEX: u32 = 1;

/// A network interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Link {
    pub(crate) index: u32,
    pub(crate) name: String,
    pub(crate) mtu: u32,
    pub(crate) is_loopback: bool,
    pub(crate) has_carrier: bool,
    /// `None` unless the link is Ethernet.
    pub(crate) mac: Option<[u8; 6]>,
    /// The source address of a VXLAN device's packets.
    pub(crate) vxlan_source: Option<Ipv4Addr>,
    pub(crate) addresses: Vec<Address>,
}

/// An IPv4 address of a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Address {
    /// The address, with the prefix length of its subnet.
    pub(crate) cidr: Ipv4Net,
    /// At most 15 bytes. The kernel reports the link's name if none was set.
    pub(crate) label: Option<String>,
    /// Whole seconds after which the kernel removes the address, or `None` for never.
    pub(crate) lifetime: Option<Duration>,
}

impl From<Ipv4Net> for Address {
    fn from(cidr: Ipv4Net) -> Self {
        Self { cidr, label: None, lifetime: None }
    }
}

/// An IPv4 route in the main table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) destination: Ipv4Net,
    pub(super) gateway: Option<Ipv4Addr>,
    /// The index of the link. If a new route names one, its gateway need not be in a subnet of it.
    pub(super) link: Option<u32>,
    /// The number that identifies who added the route.
    pub(super) protocol: u8,
}

/// A VXLAN device that learns no addresses.
#[derive(Clone, Copy, Debug)]
pub(super) struct Vxlan {
    pub(super) name: &'static str,
    pub(super) id: u32,
    pub(super) port: u16,
    pub(super) source: Ipv4Addr,
    pub(super) mac: [u8; 6],
    pub(super) mtu: u32,
}

/// Runs `requests` on a new socket. `action` completes "failed to".
async fn call<T: Send + 'static, F: Future<Output = Result<T, Error>> + Send + 'static>(
    action: String,
    requests: impl FnOnce(Handle) -> F,
) -> Result<T, String> {
    let failed = |cause: String| format!("failed to {action}: {cause}");
    let (connection, handle, _) =
        rtnetlink::new_connection().map_err(|error| failed(error.to_string()))?;
    let requests = Box::pin(requests(handle.clone()));
    // The kernel does the work inside `send`, which must not hold up the agent's main task.
    let task = tokio::spawn(async move {
        // The connection ends with its last handle. It must outlive the requests, which would take
        // its end for that of a complete response.
        let _handle = handle;
        tokio::select! {
            result = requests => result.map_err(|error| match error {
                Error::NetlinkError(message) => message.to_io().to_string(),
                error => error.to_string(),
            }),
            () = connection => Err("the netlink socket was closed".to_owned()),
            () = tokio::time::sleep(TIMEOUT) => Err(format!("no response within {TIMEOUT:?}")),
        }
    });
    task.await.unwrap_or_else(|error| Err(error.to_string())).map_err(failed)
}

/// Turns the errors for a missing link, address, route or neighbor into an empty result.
fn or_absent<T: Default>(result: Result<T, Error>) -> Result<T, Error> {
    let absent = [Errno::NODEV, Errno::ADDRNOTAVAIL, Errno::SRCH, Errno::NOENT];
    match result {
        Err(Error::NetlinkError(message))
            if Errno::from_io_error(&message.to_io()).is_some_and(|it| absent.contains(&it)) =>
        {
            Ok(T::default())
        }
        result => result,
    }
}

fn decode_link(message: LinkMessage) -> Link {
    let kind = message.header.link_layer_type;
    let is_loopback = kind == LinkLayerType::Loopback;
    let mut link = Link { index: message.header.index, is_loopback, ..Link::default() };
    link.has_carrier = message.header.flags.contains(LinkFlags::LowerUp);
    let vxlan_source = |info: LinkInfo| {
        let LinkInfo::Data(InfoData::Vxlan(settings)) = info else { return None };
        settings.into_iter().find_map(|setting| match setting {
            InfoVxlan::Local(source) => Some(source),
            _ => None,
        })
    };
    for attribute in message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name = name,
            LinkAttribute::Mtu(mtu) => link.mtu = mtu,
            LinkAttribute::Address(mac) if kind == LinkLayerType::Ether => {
                link.mac = mac.try_into().ok();
            }
            LinkAttribute::LinkInfo(infos) => {
                link.vxlan_source = infos.into_iter().find_map(vxlan_source);
            }
            _ => {}
        }
    }
    link
}

fn decode_address(message: AddressMessage) -> Option<Address> {
    let (mut ip, mut label, mut lifetime) = (None, None, None);
    for attribute in message.attributes {
        match attribute {
            AddressAttribute::Local(IpAddr::V4(local)) => ip = Some(local),
            AddressAttribute::Label(text) => label = Some(text),
            AddressAttribute::CacheInfo(info) if info.ifa_valid != FOREVER_S => {
                lifetime = Some(Duration::from_secs(info.ifa_valid.into()));
            }
            _ => {}
        }
    }
    Some(Address { cidr: Ipv4Net::new(ip?, message.header.prefix_len).ok()?, label, lifetime })
}

/// Returns all links with their addresses.
pub(crate) async fn links() -> Result<Vec<Link>, String> {
    call("list network interfaces".to_owned(), |handle| async move {
        let links = handle.link().get().execute().map_ok(decode_link);
        let mut links: Vec<Link> = links.try_collect().await?;
        let mut request = handle.address().get();
        request.message_mut().header.family = AddressFamily::Inet;
        let addresses: Vec<AddressMessage> = request.execute().try_collect().await?;
        for message in addresses {
            if let Some(link) = links.iter_mut().find(|link| link.index == message.header.index) {
                link.addresses.extend(decode_address(message));
            }
        }
        Ok(links)
    })
    .await
}

/// Returns the Ethernet link with the smallest subnet that contains `ip`. A /32 is no subnet.
pub(crate) fn link_with_subnet(links: &[Link], ip: Ipv4Addr) -> Option<&Link> {
    let ethernet = links.iter().filter(|link| link.mac.is_some());
    let subnets = ethernet.flat_map(|link| link.addresses.iter().map(move |it| (link, it.cidr)));
    let matching = subnets.filter(|(_, cidr)| cidr.prefix_len() < 32 && cidr.contains(&ip));
    matching.max_by_key(|(_, cidr)| cidr.prefix_len()).map(|(link, _)| link)
}

/// Returns the link with this name, without its addresses.
pub(super) async fn link(name: &'static str) -> Result<Option<Link>, String> {
    call(format!("read interface {name}"), |handle| async move {
        let links = handle.link().get().match_name(name).execute().map_ok(decode_link);
        Ok(or_absent(links.try_collect::<Vec<_>>().await)?.pop())
    })
    .await
}

pub(super) async fn add_vxlan(device: Vxlan) -> Result<(), String> {
    let Vxlan { name, id, port, source, mac, mtu } = device;
    let message = LinkVxlan::new(name, id).port(port).local(source).learning(false);
    let message = message.address(mac.to_vec()).mtu(mtu).build();
    call(format!("create interface {name}"), |handle| handle.link().add(message).execute()).await
}

pub(super) async fn set_up(link: &Link) -> Result<(), String> {
    let message = LinkUnspec::new_with_index(link.index).up().build();
    call(format!("bring up interface {}", link.name), |handle| handle.link().set(message).execute())
        .await
}

/// Makes a bridge treat frames for 01:80:c2:00:00:0X like others if bit X of `mask` is set. Does
/// nothing if there is no such bridge.
pub(super) async fn set_group_forwarding(bridge: &str, mask: u16) -> Result<(), String> {
    let message = LinkBridge::new(bridge).group_fwd_mask(mask).build();
    call(format!("configure bridge {bridge}"), |handle| async move {
        or_absent(handle.link().change(message).execute().await)
    })
    .await
}

/// Deletes a link, and with it its addresses, routes and neighbors.
pub(super) async fn delete_link(link: &Link) -> Result<(), String> {
    let index = link.index;
    call(format!("delete interface {}", link.name), |handle| async move {
        or_absent(handle.link().del(index).execute().await)
    })
    .await
}

/// Adds an address to a link, or renews its lifetime.
pub(crate) async fn replace_address(link_index: u32, address: &Address) -> Result<(), String> {
    let cidr = address.cidr;
    call(format!("add address {cidr}"), |handle| {
        let mut request = handle.address().add(link_index, cidr.addr().into(), cidr.prefix_len());
        let attributes = &mut request.message_mut().attributes;
        attributes.extend(address.label.clone().map(AddressAttribute::Label));
        if let Some(lifetime) = address.lifetime {
            let seconds = u32::try_from(lifetime.as_secs()).unwrap_or(FOREVER_S);
            let mut info = CacheInfo::default();
            (info.ifa_valid, info.ifa_preferred) = (seconds, seconds);
            attributes.push(AddressAttribute::CacheInfo(info));
        }
        request.replace().execute()
    })
    .await
}

pub(crate) async fn delete_address(link_index: u32, cidr: Ipv4Net) -> Result<(), String> {
    let message = AddressMessageBuilder::<Ipv4Addr>::new().index(link_index);
    let message = message.address(cidr.addr(), cidr.prefix_len()).build();
    call(format!("delete address {cidr}"), |handle| async move {
        or_absent(handle.address().del(message).execute().await)
    })
    .await
}

fn decode_route(message: RouteMessage) -> Option<Route> {
    let (mut network, mut gateway, mut link) = (Ipv4Addr::UNSPECIFIED, None, None);
    for attribute in message.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(ip)) => network = ip,
            RouteAttribute::Gateway(RouteAddress::Inet(ip)) => gateway = Some(ip),
            RouteAttribute::Oif(index) => link = Some(index),
            _ => {}
        }
    }
    let header = message.header;
    let destination = Ipv4Net::new(network, header.destination_prefix_length).ok()?;
    let route = Route { destination, gateway, link, protocol: header.protocol.into() };
    (header.table == RouteHeader::RT_TABLE_MAIN).then_some(route)
}

fn route_to(destination: Ipv4Net, protocol: u8) -> RouteMessageBuilder<Ipv4Addr> {
    RouteMessageBuilder::<Ipv4Addr>::new()
        .destination_prefix(destination.network(), destination.prefix_len())
        .protocol(protocol.into())
}

pub(super) async fn routes() -> Result<Vec<Route>, String> {
    call("list routes".to_owned(), |handle| async move {
        let all = handle.route().get(RouteMessageBuilder::<Ipv4Addr>::new().build()).execute();
        all.try_filter_map(|message| ready(Ok(decode_route(message)))).try_collect().await
    })
    .await
}

pub(super) async fn replace_route(route: Route) -> Result<(), String> {
    let message = route_to(route.destination, route.protocol);
    let message = match (route.gateway, route.link) {
        (Some(gateway), Some(link)) => message.gateway(gateway).output_interface(link).onlink(),
        (Some(gateway), None) => message.gateway(gateway),
        (None, Some(link)) => message.output_interface(link).scope(RouteScope::Link),
        (None, None) => message,
    };
    let via = route.gateway.map(|gateway| format!(" via {gateway}")).unwrap_or_default();
    call(format!("add a route to {}{via}", route.destination), |handle| {
        handle.route().add(message.build()).replace().execute()
    })
    .await
}

pub(super) async fn delete_route(destination: Ipv4Net, protocol: u8) -> Result<(), String> {
    let message = route_to(destination, protocol).scope(RouteScope::NoWhere).build();
    call(format!("delete the route to {destination}"), |handle| async move {
        or_absent(handle.route().del(message).execute().await)
    })
    .await
}

/// Returns the requests for the forwarding entry and the ARP entry of a tunnel endpoint.
fn endpoint_entries(
    handle: &Handle,
    link: u32,
    ip: Ipv4Addr,
    mac: [u8; 6],
) -> [NeighbourAddRequest; 2] {
    let neighbors = handle.neighbours();
    let forwarding = neighbors.add_bridge(link, &mac).flags(NeighbourFlags::Own);
    [forwarding, neighbors.add(link, ip.into()).link_layer_address(&mac)]
}

/// Makes the VXLAN device `link` resolve `ip` to `mac`, and send frames for that to `remote`.
pub(super) async fn replace_endpoint(
    link: u32,
    ip: Ipv4Addr,
    mac: [u8; 6],
    remote: Ipv4Addr,
) -> Result<(), String> {
    call(format!("add tunnel endpoint {ip} at {remote}"), |handle| async move {
        let [forwarding, arp] = endpoint_entries(&handle, link, ip, mac);
        forwarding.destination(remote.into()).replace().execute().await?;
        arp.replace().execute().await
    })
    .await
}

/// Reverts [`replace_endpoint`].
pub(super) async fn delete_endpoint(link: u32, ip: Ipv4Addr, mac: [u8; 6]) -> Result<(), String> {
    call(format!("delete tunnel endpoint {ip}"), |handle| async move {
        for mut entry in endpoint_entries(&handle, link, ip, mac) {
            or_absent(handle.neighbours().del(entry.message_mut().clone()).execute().await)?;
        }
        Ok(())
    })
    .await
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::network) fn ethernet(name: &str, cidr: &str) -> Link {
        let addresses = vec![cidr.parse::<Ipv4Net>().unwrap().into()];
        Link { name: name.into(), mtu: 1500, mac: Some([2; 6]), addresses, ..Link::default() }
    }

    #[tokio::test]
    async fn reads_links_from_the_kernel() {
        let links = links().await.unwrap();
        let lo = links.iter().find(|link| link.is_loopback).unwrap();
        assert_eq!((lo.index, lo.name.as_str(), lo.mac), (LOOPBACK_INDEX, "lo", None));
        let address = &lo.addresses[0];
        assert_eq!((address.cidr.to_string().as_str(), address.lifetime), ("127.0.0.1/8", None));
        assert_eq!(link("lo").await.unwrap().unwrap().mtu, lo.mtu);
        assert_eq!(link("no-such-link").await, Ok(None));
    }

    #[test]
    fn finds_the_ethernet_link_with_the_smallest_subnet() {
        let links = [
            ethernet("narrow", "10.1.1.1/24"),
            ethernet("wide", "10.1.0.1/16"),
            ethernet("host", "10.1.1.7/32"),
            Link { mac: None, ..ethernet("tunnel", "10.2.0.1/24") },
        ];
        let find = |ip: &str| link_with_subnet(&links, ip.parse().unwrap()).map(|it| &*it.name);
        let found = ["10.1.1.7", "10.1.2.7", "10.2.0.7"].map(find);
        assert_eq!(found, [Some("narrow"), Some("wide"), None]);
    }
}
