//! Builders for the statements of a rule, named after the `nft` syntax that they stand for.
//!
//! `vec![is(saddr(), cidr), goto("pods")]` is the rule `ip saddr 10.244.0.0/16 goto pods`.
//!
//! Source: libnftables-json(5).

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use nftables::{
    expr::{
        BinaryOperation, CT, CTDir, Elem, Expression, Fib, FibFlag, FibResult, Meta, MetaKey,
        NamedExpression, NgMode, Numgen, Payload, PayloadBase, PayloadField, PayloadRaw, Prefix,
        Range, SetItem, Socket,
    },
    stmt::{self, JumpTarget, Mangle, Match, NAT, Operator, SetOp, VerdictMap},
};

use crate::network::objects::Protocol;

pub(in crate::network) type Expr = Expression<'static>;
pub(in crate::network) type Statement = stmt::Statement<'static>;
pub(in crate::network) type Rule = Vec<Statement>;

pub(in crate::network) const ACCEPT: Statement = Statement::Accept(None);
pub(in crate::network) const DROP: Statement = Statement::Drop(None);
pub(in crate::network) const REJECT: Statement = Statement::Reject(None);
pub(in crate::network) const MASQUERADE: Statement = Statement::Masquerade(None);

/// A value to which a part of a packet can be compared.
pub(in crate::network) trait Operand {
    fn into_expr(self) -> Expr;
}

impl Operand for Expr {
    fn into_expr(self) -> Expr {
        self
    }
}

/// A keyword, an interface name, or `@` and the name of a set.
impl Operand for &'static str {
    fn into_expr(self) -> Expr {
        Expr::String(self.into())
    }
}

impl Operand for String {
    fn into_expr(self) -> Expr {
        Expr::String(self.into())
    }
}

impl Operand for u32 {
    fn into_expr(self) -> Expr {
        Expr::Number(self)
    }
}

impl Operand for u16 {
    fn into_expr(self) -> Expr {
        Expr::Number(self.into())
    }
}

impl Operand for Protocol {
    fn into_expr(self) -> Expr {
        self.to_string().into_expr()
    }
}

impl Operand for Ipv4Addr {
    fn into_expr(self) -> Expr {
        self.to_string().into_expr()
    }
}

impl Operand for Ipv4Net {
    fn into_expr(self) -> Expr {
        let (addr, len) = (Box::new(self.network().into_expr()), self.prefix_len().into());
        Expr::Named(NamedExpression::Prefix(Prefix { addr, len }))
    }
}

/// `first-last`, inclusive.
pub(in crate::network) fn range<T: Operand + PartialEq>(first: T, last: T) -> Expr {
    if first == last {
        return first.into_expr();
    }
    Expr::Range(Box::new(Range { range: [first.into_expr(), last.into_expr()] }))
}

/// `{ a, b }`, which must not be empty.
pub(in crate::network) fn any_of(values: impl IntoIterator<Item = impl Operand>) -> Expr {
    let items = values.into_iter().map(|value| SetItem::Element(value.into_expr()));
    Expr::Named(NamedExpression::Set(items.collect()))
}

/// `a . b`
pub(in crate::network) fn concat(parts: impl IntoIterator<Item = Expr>) -> Expr {
    Expr::Named(NamedExpression::Concat(parts.into_iter().collect()))
}

/// A field of a protocol header, such as `udp dport`.
pub(in crate::network) fn header(protocol: &str, field: &'static str) -> Expr {
    let field = PayloadField { protocol: protocol.to_owned().into(), field: field.into() };
    Expr::Named(NamedExpression::Payload(Payload::PayloadField(field)))
}

/// `@th,offset,length`, in bits from the start of the transport header.
pub(in crate::network) fn transport_bits(offset: u32, len: u32) -> Expr {
    let bits = PayloadRaw { base: PayloadBase::TH, offset, len };
    Expr::Named(NamedExpression::Payload(Payload::PayloadRaw(bits)))
}

pub(in crate::network) fn saddr() -> Expr {
    header("ip", "saddr")
}

pub(in crate::network) fn daddr() -> Expr {
    header("ip", "daddr")
}

/// The destination port of any transport protocol.
pub(in crate::network) fn dport() -> Expr {
    header("th", "dport")
}

pub(in crate::network) fn meta(key: MetaKey) -> Expr {
    Expr::Named(NamedExpression::Meta(Meta { key }))
}

pub(in crate::network) fn l4proto() -> Expr {
    meta(MetaKey::L4proto)
}

pub(in crate::network) fn iifname() -> Expr {
    meta(MetaKey::Iifname)
}

pub(in crate::network) fn oifname() -> Expr {
    meta(MetaKey::Oifname)
}

/// `ip daddr . meta l4proto . th dport`
pub(in crate::network) fn destination() -> Expr {
    concat([daddr(), l4proto(), dport()])
}

/// `ct original ip daddr`: the destination before translation.
pub(in crate::network) fn original_daddr() -> Expr {
    let key = CT { key: "ip daddr".into(), family: None, dir: Some(CTDir::Original) };
    Expr::Named(NamedExpression::CT(key))
}

fn compare(left: Expr, op: Operator, right: impl Operand) -> Statement {
    Statement::Match(Match { left, right: right.into_expr(), op })
}

pub(in crate::network) fn is(left: Expr, right: impl Operand) -> Statement {
    compare(left, Operator::EQ, right)
}

pub(in crate::network) fn is_not(left: Expr, right: impl Operand) -> Statement {
    compare(left, Operator::NEQ, right)
}

/// `ct state established,related`: matches if the connection has any of the `flags`.
pub(in crate::network) fn ct(key: &'static str, flags: &[&'static str]) -> Statement {
    let key = Expr::Named(NamedExpression::CT(CT { key: key.into(), family: None, dir: None }));
    let flags = match flags {
        [flag] => (*flag).into_expr(),
        _ => Expr::List(flags.iter().copied().map(Operand::into_expr).collect()),
    };
    compare(key, Operator::IN, flags)
}

/// `fib saddr type local`, or the same for `daddr`.
pub(in crate::network) fn is_local(address: FibFlag) -> Statement {
    let fib = Fib { result: FibResult::Type, flags: [address].into() };
    is(Expr::Named(NamedExpression::Fib(fib)), "local")
}

/// `fib saddr . iif oif missing`: the source is not routed to the interface that the packet came on.
pub(in crate::network) fn has_no_return_route() -> Statement {
    let fib = Fib { result: FibResult::Oif, flags: [FibFlag::Saddr, FibFlag::Iif].into() };
    is(Expr::Named(NamedExpression::Fib(fib)), Expr::Boolean(false))
}

/// `socket wildcard 0`: a socket is bound to the packet's very destination.
pub(in crate::network) fn has_bound_socket() -> Statement {
    is(Expr::Named(NamedExpression::Socket(Socket::default())), 0_u32)
}

/// `numgen random mod count == 0`
pub(in crate::network) fn one_in(count: usize) -> Statement {
    let ng_mod = u32::try_from(count).unwrap_or(u32::MAX);
    let random = Numgen { mode: NgMode::Random, ng_mod, offset: None };
    is(Expr::Named(NamedExpression::Numgen(random)), 0_u32)
}

/// `meta mark & bit == bit`
pub(in crate::network) fn has_mark(bit: u32) -> Statement {
    let masked = BinaryOperation::AND(meta(MetaKey::Mark), bit.into_expr());
    is(Expr::BinaryOperation(Box::new(masked)), bit)
}

/// `meta mark set meta mark | bit`
pub(in crate::network) fn set_mark(bit: u32) -> Statement {
    assign_mark(BinaryOperation::OR(vec![meta(MetaKey::Mark), bit.into_expr()]))
}

/// `meta mark set meta mark ^ bit`
pub(in crate::network) fn toggle_mark(bit: u32) -> Statement {
    assign_mark(BinaryOperation::XOR(meta(MetaKey::Mark), bit.into_expr()))
}

fn assign_mark(value: BinaryOperation<'static>) -> Statement {
    let value = Expr::BinaryOperation(Box::new(value));
    Statement::Mangle(Mangle { key: meta(MetaKey::Mark), value })
}

/// `update @set { key timeout 10s }`
pub(in crate::network) fn update(set: &str, key: Expr, timeout_s: u32) -> Statement {
    let elem = Elem { val: Box::new(key), timeout: Some(timeout_s), ..Elem::default() };
    let elem = Expr::Named(NamedExpression::Elem(elem));
    Statement::Set(stmt::Set { op: SetOp::Update, elem, set: format!("@{set}").into() })
}

/// `dnat to address:port`. A port needs an earlier match of the protocol.
pub(in crate::network) fn dnat(address: Ipv4Addr, port: Option<u16>) -> Statement {
    let (addr, port) = (Some(address.into_expr()), port.map(Operand::into_expr));
    Statement::DNAT(Some(NAT { addr, family: None, port, flags: None }))
}

/// `key vmap @map`
pub(in crate::network) fn vmap(key: Expr, map: &'static str) -> Statement {
    Statement::VerdictMap(VerdictMap { key, data: map.into_expr() })
}

pub(in crate::network) fn goto(chain: &str) -> Statement {
    Statement::Goto(JumpTarget { target: chain.to_owned().into() })
}

pub(in crate::network) fn jump(chain: &str) -> Statement {
    Statement::Jump(JumpTarget { target: chain.to_owned().into() })
}
