//! The operator's routine work: compactions, leadership transfers and membership changes.

use super::*;

/// Adds a spare machine through a member that is `healthy`, and makes it the leader.
pub(crate) async fn add_leader(healthy: Machines) -> Result<()> {
    let spare = each(scenario().all_members() & !member::wanted()).next().context("no spare")?;
    let client = |id: Option<MachineId>| {
        id.map(|id| clients::connect(id, Duration::from_secs(5))).context("no such member")
    };
    world::with(|world| world.needs_operator = true);
    member::with(spare, |member| member.is_wanted = true);
    change_membership(&client(each(healthy).next())?).await?;
    os::sleep(3 * SECOND).await;
    let target_id = member::with(spare, |member| member.serving).context("not serving")?.member_id;
    let leader = client(each(healthy & member::select(|member| member.is_leader)).next())?;
    note(format_args!("moving the leader to {}", scenario().hosts[spare].name));
    leader.maintenance().move_leader(pb::MoveLeaderRequest { target_id }).await?;
    world::count("leaders added during a fault");
    Ok(())
}

/// Makes one request of an administrator.
pub(crate) async fn maintain(kind: Kind, random: &mut Random) -> Result<()> {
    let (through, client) = faults::any_client(random);
    let serving = member::with(through, |member| member.serving).context("not serving")?;
    let other = faults::any_member(random);
    let (name, other_name) = (&scenario().hosts[through].name, &scenario().hosts[other].name);
    let other_id = member::with(other, |member| member.serving).context("not serving")?.member_id;
    match kind {
        Kind::Compact => {
            // The checks need every revision, so only those that have been recorded are compacted.
            let revision = world::with(|world| {
                let revision = world.record.observed(serving.cluster_id) - random.below(20) as i64;
                world.record.compacted = world.record.compacted.max(revision);
                revision
            });
            ensure!(revision > 1);
            note(format_args!("compacting to {revision} through {name}"));
            client
                .kv()
                .compact(pb::CompactionRequest { revision, physical: random.chance(50) })
                .await?;
        }
        Kind::Defragment => {
            note(format_args!("defragmenting {name}"));
            client.maintenance().defragment(pb::DefragmentRequest {}).await?;
        }
        Kind::MoveLeader => {
            note(format_args!("moving the leader from {name} to {other_name}"));
            client.maintenance().move_leader(pb::MoveLeaderRequest { target_id: other_id }).await?;
        }
        _ if world::with(|world| world.has_damage) => bail!("a member must be replaced first"),
        Kind::Address => {
            ensure!(!scenario().is_managed, "a manifest has fixed addresses");
            note(format_args!("moving {other_name} to another port"));
            let port = PEER_PORT + 2 + random.below(5) as u16;
            let peer_ur_ls = vec![scenario().url(other, port)];
            world::with(|world| world.needs_operator = true);
            client
                .cluster()
                .member_update(pb::MemberUpdateRequest { id: other_id, peer_ur_ls })
                .await?;
            restart_at(other, port);
        }
        // A mistake: the membership no longer matches the manifest.
        _ if scenario().is_managed => {
            ensure!(scenario().members >= 3 && !world::with(|world| world.needs_operator));
            world::with(|world| world.needs_operator = true);
            let learner = each(scenario().all_members()).find(|id| !scenario().is_voter(*id));
            if let Some(learner) = learner.filter(|_| random.chance(60)) {
                note(format_args!("promoting the learner {}", scenario().hosts[learner].name));
                let id = member::with(learner, |it| it.serving).context("not serving")?.member_id;
                client.cluster().member_promote(pb::MemberPromoteRequest { id }).await?;
            } else {
                note(format_args!("removing {other_name}"));
                client.cluster().member_remove(pb::MemberRemoveRequest { id: other_id }).await?;
            }
        }
        _ => {
            let changed = random.below(scenario().members);
            ensure!(member::wanted() != 1 << changed);
            world::with(|world| world.needs_operator = true);
            member::with(changed, |member| member.is_wanted = !member.is_wanted);
            note(format_args!("the members are to be {}", scenario().names(member::wanted())));
            change_membership(&client).await?;
        }
    }
    Ok(())
}

fn peer_port(member: &pb::Member) -> u16 {
    let port = member.peer_ur_ls.first().and_then(|url| url.rsplit(':').next()?.parse().ok());
    port.expect("a member has a peer URL with a port")
}

fn restart_at(id: MachineId, peer_port: u16) {
    if member::with(id, |member| std::mem::replace(&mut member.peer_port, peer_port)) != peer_port {
        member::kill(id);
    }
}

pub(super) async fn list(client: &Client) -> Result<Vec<(MachineId, pb::Member)>> {
    let request = pb::MemberListRequest { linearizable: true };
    let members = client.cluster().member_list(request).await?.into_inner().members;
    let machine = |member: pb::Member| {
        let is_at = |id: &MachineId| member.peer_ur_ls == [scenario().url(*id, peer_port(&member))];
        Some((each(scenario().all_members()).find(is_at)?, member))
    };
    Ok(members.into_iter().filter_map(machine).collect())
}

/// Takes one step toward the wanted members with `member add` or `member remove`, as with etcd.
/// Returns whether there was none to take.
pub(super) async fn change_membership(client: &Client) -> Result<bool> {
    static ONE_OPERATOR: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _turn = ONE_OPERATOR.lock().await;
    let listed = list(client).await?;
    let initial_cluster = |added: Option<MachineId>| {
        let members = listed
            .iter()
            .map(|(id, it)| (*id, peer_port(it)))
            .chain(added.map(|id| (id, PEER_PORT)));
        let entry = |(id, port): (MachineId, u16)| {
            format!("{}={}", scenario().hosts[id].name, scenario().url(id, port))
        };
        Some(members.map(entry).collect::<Vec<_>>().join(","))
    };
    // The response to an earlier change was lost, or the membership has changed since.
    for (id, listed) in &listed {
        restart_at(*id, peer_port(listed));
        if member::with(*id, |it| it.joins.is_some()) && listed.name.is_empty() {
            let joins = initial_cluster(None);
            if member::with(*id, |it| std::mem::replace(&mut it.joins, joins.clone())) != joins {
                member::kill(*id);
                member::with(*id, |it| it.error = None);
            }
            member::with(*id, |it| it.is_enabled = true);
        }
    }
    let is_unwanted = |id: MachineId| member::wanted() >> id & 1 == 0;
    let missing = each(member::wanted()).find(|id| listed.iter().all(|(other, _)| other != id));
    let has_failed = |id| member::with(id, |it| it.error.is_some() && it.joins.is_none());
    let surplus = listed.iter().find(|(id, it)| {
        is_unwanted(*id) && missing.is_none() || REPLACED.lock().contains(&it.id) && has_failed(*id)
    });
    if let Some((id, listed)) = surplus {
        note(format_args!("removing {}", scenario().hosts[*id].name));
        client.cluster().member_remove(pb::MemberRemoveRequest { id: listed.id }).await?;
    } else if let Some(id) = missing {
        note(format_args!("adding {}", scenario().hosts[id].name));
        member::with(id, |it| {
            (it.is_enabled, it.error, it.joins) = (false, None, initial_cluster(Some(id)))
        });
        move_data_aside(id);
        restart_at(id, PEER_PORT);
        let request = pb::MemberAddRequest {
            peer_ur_ls: vec![scenario().url(id, PEER_PORT)],
            is_learner: false,
        };
        client.cluster().member_add(request).await?;
        member::with(id, |member| member.is_enabled = true);
    }
    Ok(surplus.is_none() && missing.is_none())
}
