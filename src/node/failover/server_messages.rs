//! Carries the messages between the reconcilers of the members.

use crate::cluster::{Claim, ServerMessage, Version};
use crate::node::context::Context;
use crate::node::effects::Effects;
use crate::node::event::ToMain;
use crate::raft::NodeId;
use crate::wire::Packet;

/// Sends a message of this node's reconciler.
pub(crate) fn send<E: Effects>(cx: &mut Context<E>, to: NodeId, message: ServerMessage) {
    let knows = |newest: Version| newest.min(cx.latest) >= message.since();
    if cx.peers.get(to).is_some_and(|peer| knows(peer.hello.versions.newest)) {
        cx.send(to, Packet::Server(message));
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
