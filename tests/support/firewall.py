"""Rules for nftables that admit only ssh and replies, as firewalld's default zone does."""

REJECT = "reject with icmpx type admin-prohibited"


def format_firewall(exception: str = "", verdict: str = REJECT) -> str:
    """They replace the earlier ones."""
    return f"""
table inet site
flush table inet site
table inet site {{
    chain input {{
        type filter hook input priority 10
        ct state established,related accept
        iifname lo accept
        tcp dport 22 accept
        {exception}
        {verdict}
    }}
}}
"""
