# Sourced inside netlab.sh: builds sites behind its hosts, with the firewalls and the NAT of the kernel.

# add_lan HOST NET: a network behind a host, which has the address NET.254 there.
add_lan() {
  ip -n "$1" link add lan type bridge &&
    ip -n "$1" addr add "$2.254/24" dev lan &&
    ip -n "$1" link set lan up
}

# add_host NAME ADDRESS HOST: a new host in the network behind HOST.
add_host() {
  ip netns add "$1" &&
    ip -n "$3" link add "to-$1" type veth peer name net0 netns "$1" &&
    ip -n "$3" link set "to-$1" master lan up &&
    ip -n "$1" addr add "$2/24" dev net0 &&
    ip -n "$1" link set net0 up &&
    ip -n "$1" link set lo up &&
    echo "$2 $1" >> "$NETLAB/hosts"
}

# add_firewall HOST [RULE]: from outside, it admits only replies, and packets that match the nftables rule.
add_firewall() {
  ip netns exec "$1" nft -f - << RULES
table inet firewall {
  chain outside {
    ct state established,related accept
    ${2:-}
    drop
  }
  chain input { type filter hook input priority 0; iifname net0 jump outside; }
  chain forward { type filter hook forward priority 0; iifname net0 jump outside; }
}
RULES
}

# add_university NAME HOST NET DIR PORTS: HOST becomes a login node with open UDP ports. Behind it are the compute nodes NAME1
# and NAME2, which have no route to the outside. Their Slurm has its files in DIR.
add_university() {
  add_lan "$2" "$3" && add_host "${1}1" "$3.1" "$2" && add_host "${1}2" "$3.2" "$2" &&
    add_firewall "$2" "udp dport { $5 } accept" &&
    SANDBOX_NAME=$1 SANDBOX_NET=$3 "$(dirname "${BASH_SOURCE[0]}")/slurm-sandbox.sh" up "$4" 2
}

# add_home NAME HOST NET: HOST becomes a router, with the host NAME behind it. Each connection gets a random port, which
# defeats hole punching.
add_home() {
  add_lan "$2" "$3" && add_host "$1" "$3.1" "$2" && add_firewall "$2" &&
    ip -n "$1" route add default via "$3.254" &&
    ip netns exec "$2" sh -c 'echo 1 > /proc/sys/net/ipv4/ip_forward' &&
    ip netns exec "$2" nft 'table ip nat {
      chain out { type nat hook postrouting priority 100; oifname net0 masquerade fully-random; }; }'
}
