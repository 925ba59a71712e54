//! Carries the messages between the reconcilers of the members.

use crate::cluster::{Claim, ServerMessage};
use crate::node::context::Context;
use crate::node::effects::Effects;
use crate::node::event::ToMain;
use crate::raft::NodeId;
use crate::wire::Packet;

/// Sends a message of this node's reconciler.
pub(crate) fn send<E: Effects>(cx: &mut Context<E>, to: NodeId, message: ServerMessage) {
    let Some(peer) = cx.peers.get(to) else { return };
    match message {
        _ if peer.hello.versions.newest.min(cx.latest) >= message.since() => {
            cx.send(to, Packet::Server(message));
        }
        // An earlier version cannot vouch, and commits must go on during an upgrade.
        ServerMessage::Question { mark } if peer.report.receiving => {
            let answer = ServerMessage::Answer { mark, claim: Claim::Own };
            cx.fx.to_main(ToMain::Heard(to, answer));
        }
        _ => {}
    }
}

/// Passes the message of a member to the reconciler. A stand-in has none, and answers by itself.
pub(crate) fn receive<E: Effects>(cx: &mut Context<E>, from: NodeId, message: ServerMessage) {
    match message {
        _ if cx.has_server() => cx.fx.to_main(ToMain::Heard(from, message)),
        ServerMessage::Question { mark } => {
            send(cx, from, ServerMessage::Answer { mark, claim: Claim::Unused });
        }
        _ => {}
    }
}
