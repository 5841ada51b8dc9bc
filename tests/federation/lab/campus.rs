//! Each row of the table in "The network" of docs/federate/deploy-a-member.md, behind the kernel's
//! firewalls.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::Command;
use std::{env, thread};

use neuroshard_node::MemberStatus;
use rustix::process::Signal;
use rustix::thread::move_into_link_name_space;

use super::Role::{Node, Trainer};
use super::{GENESIS, Lab, Site, approve_invitee, node_script, succeed};
use crate::demo::SMALL;

/// Has open ports, and a host name.
const BERN: Site = Site { name: "bern", host: "n1" };
/// May only open TCP connections to port 443.
const JENA: Site = Site { name: "jena", host: "n2" };
/// May only reach its HTTP proxy, on n5.
const BASEL: Site = Site { name: "basel", host: "n3" };
/// Is behind the gateway n4.
const GRAZ: Site = Site { name: "graz", host: "inside" };
const LINZ: Site = Site { name: "linz", host: "n5" };

const RESTART: &[&str] = &["federation", "start", "--only=node"];

#[test]
#[ignore = "needs the network lab: scripts/lab/campus.sh"]
fn members_join_from_every_kind_of_network() {
    let lab = &Lab::new(&[BERN, JENA, BASEL, GRAZ, LINZ]);
    lab.step("a founder is known by name, and runs a relay", || found(lab));
    lab.step("a small login node with only outgoing TCP 443 joins and trains", || tcp_only(lab));
    lab.step("it invites a member that has only an HTTP proxy", || proxy_only(lab));
    lab.step("a member behind a forwarded port invites another", || forwarded_port(lab));
    lab.step("the founder's name moves to an IPv6 address", || move_to_ipv6(lab));
}

fn found(lab: &Lab) {
    set_address_of_bern("10.77.0.1");
    let member = format!("--member=bern={}@bern.example:4919", BERN.key());
    // Bern decides alone, so the others can be offline although they have votes to invite with.
    let sets = SMALL.iter().chain(&["members.0.votes=10"]);
    let sets: Vec<_> = sets.flat_map(|set| ["--set", set]).collect();
    BERN.neuroshard(&[&["federation", "create", "--out", GENESIS, &member], &sets[..]].concat());
    lab.start_node(BERN, GENESIS, "--relay 443");
    lab.status(BERN);
}

fn tcp_only(lab: &Lab) {
    allow_only(JENA, "tcp dport 443");
    let key = JENA.key();
    let invite = ["federation", "invite", "member", "--votes=1", "--yes", &key.to_string()];
    let invitation = BERN.neuroshard(&invite);
    fs::write(JENA.path("invitation"), invitation).unwrap();
    let join = format!("ulimit -v 1000000; {}", node_script("- < invitation", ""));
    lab.start_command(JENA, Node, &["bash", "-c", &join]);
    wait_for_route(lab, JENA, BERN, "relay");
    assert!(!JENA.log(Node).contains("federation vote"), "the inviter's votes are enough");
    for site in [BERN, JENA] {
        lab.start(
            site,
            Trainer,
            &["federation", "start", "member", "--only=trainer", "--set", "device.threads=1"],
        );
    }
    lab.wait(60, "both count", || BERN.has_counted(key, 0) && JENA.has_counted(key, 0));
    for site in [BERN, JENA] {
        lab.stop(site, Trainer, Signal::KILL);
    }
}

fn proxy_only(lab: &Lab) {
    allow_only(BASEL, "ip daddr 10.77.0.5 tcp dport 3128");
    start_proxy();
    let start = |password: &str, command: &[&str]| {
        let proxy = format!("HTTPS_PROXY=http://basel:{password}@n5:3128");
        lab.start_command(BASEL, Node, &[&["env", &proxy], command].concat());
    };
    let restart = [&["neuroshard"], RESTART].concat();
    start("s%40cret", &["sh", "-c", &node_script(&JENA.invite(0), "")]);
    approve_invitee(lab, BERN);
    wait_for_route(lab, BASEL, JENA, "relay");

    lab.stop(BASEL, Node, Signal::TERM);
    start("mistyped", &restart);
    lab.wait(30, "the status names the cause", || {
        peer(BASEL, BERN).and_then(|it| it.last_error).is_some_and(|it| it.contains("(407)"))
    });
    assert!(!BASEL.output(&["grep", "-rq", "mistyped", ".", "../basel.node.log"]).status.success());
    lab.stop(BASEL, Node, Signal::TERM);
    start("s%40cret", &restart);
}

fn forwarded_port(lab: &Lab) {
    let sites = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/lab/sites.sh");
    let gateway = ". $0 && add_home inside n4 192.168.9 && ip netns exec n4 nft '
        insert rule inet firewall outside ct status dnat accept
        add chain ip nat in { type nat hook prerouting priority -100; }
        add rule ip nat in iifname net0 udp dport 14919 dnat to 192.168.9.1:5000'";
    succeed(Command::new("bash").args(["-c", gateway]).arg(sites));
    lab.start_node(GRAZ, &BERN.invite(1), "--listen 5000 --advertise n4:14919");
    // It has a link to the relay too. If both dial at once, the gateway changes Bern's port.
    wait_for_route(lab, GRAZ, BERN, "10.77.0.1:");

    // A restart needs no option, and no other member is online to supply addresses.
    lab.stop(GRAZ, Node, Signal::TERM);
    lab.signal(BERN, Node, Signal::STOP);
    lab.start(GRAZ, Node, RESTART);
    lab.start_node(LINZ, &GRAZ.invite(0), "");
    lab.wait(30, "Linz reaches Graz", || LINZ.log(Node).contains("joins"));
    lab.stop(LINZ, Node, Signal::KILL);
    lab.signal(BERN, Node, Signal::CONT);
}

fn move_to_ipv6(lab: &Lab) {
    lab.stop(BERN, Node, Signal::TERM);
    lab.wait(20, "Jena misses Bern", || peer(JENA, BERN).is_some_and(|it| it.route.is_none()));
    BERN.run(&["ip", "address", "del", "10.77.0.1/24", "dev", "net0"]);
    for (site, address) in [(BERN, "fd77::1/64"), (JENA, "fd77::2/64")] {
        site.run(&["sh", "-c", "echo 0 > /proc/sys/net/ipv6/conf/net0/disable_ipv6"]);
        site.run(&["ip", "address", "add", address, "dev", "net0", "nodad"]);
    }
    set_address_of_bern("fd77::1");
    lab.start(BERN, Node, RESTART);
    wait_for_route(lab, JENA, BERN, "relay");

    lab.stop(JENA, Node, Signal::TERM);
    JENA.run(&["nft", "flush ruleset"]);
    lab.start(JENA, Node, RESTART);
    wait_for_route(lab, JENA, BERN, "[fd77::1]:4919");
}

/// `other` in the status of `site`.
fn peer(site: Site, other: Site) -> Option<MemberStatus> {
    let id = other.status()?.member;
    site.status()?.members.into_iter().find(|member| member.id == id)
}

#[track_caller]
fn wait_for_route(lab: &Lab, from: Site, to: Site, route: &str) {
    lab.wait(30, &format!("{} reaches {} by {route}", from.name, to.name), || {
        peer(from, to).and_then(|it| it.route).is_some_and(|it| it.starts_with(route))
    });
}

/// A firewall that drops every outgoing packet but these.
pub(super) fn allow_only(site: Site, packets: &str) {
    let chain = "type filter hook output priority 0; policy drop; meta l4proto ipv6-icmp accept";
    site.run(&[
        "nft",
        &format!("table inet campus {{ chain out {{ {chain}; {packets} accept; }}; }}"),
    ]);
}

fn set_address_of_bern(ip: &str) {
    let path = Path::new(&env::var_os("NETLAB").unwrap()).join("hosts");
    let hosts = fs::read_to_string(&path).unwrap();
    let others: Vec<_> = hosts.lines().filter(|line| !line.ends_with("bern.example")).collect();
    fs::write(path, format!("{}\n{ip} bern.example\n", others.join("\n"))).unwrap();
}

/// An HTTP proxy on n5, which wants a password and allows only Bern's name and port 443.
fn start_proxy() {
    thread::spawn(|| {
        move_into_link_name_space(File::open("/run/netns/n5").unwrap().as_fd(), None).unwrap();
        for client in TcpListener::bind("0.0.0.0:3128").unwrap().incoming().flatten() {
            thread::spawn(move || tunnel(client));
        }
    });
}

fn tunnel(mut client: TcpStream) -> io::Result<()> {
    let lines = BufReader::new(&client).lines().map_while(Result::ok);
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    // basel:s@cret
    if !head.iter().any(|line| line == "Proxy-Authorization: Basic YmFzZWw6c0BjcmV0") {
        return client.write_all(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n");
    }
    if head[0] != "CONNECT bern.example:443 HTTP/1.1" {
        return client.write_all(b"HTTP/1.1 403 Forbidden\r\n\r\n");
    }
    let server = TcpStream::connect("bern.example:443")?;
    client.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n")?;
    thread::scope(|scope| {
        for (mut from, mut to) in [(&client, &server), (&server, &client)] {
            scope.spawn(move || {
                _ = io::copy(&mut from, &mut to);
                _ = to.shutdown(Shutdown::Both);
            });
        }
    });
    Ok(())
}
