//! Hands multicast, broadcast and link-local packets to [`multicast`], which both data paths share.

use crate::{parse::Packet, skb::Skb};

/// Returns the verdict if the packet was of such a kind, and has been handled. `vni` is as in [`multicast::admit`].
#[inline(always)]
pub(crate) fn carry(skb: Skb, packet: &Packet, vni: u32) -> Option<i32> {
    let frame = packet::Packet(skb.raw());
    let is_admitted = multicast::may_concern(&packet.flow.saddr.w, &packet.flow.daddr.w, packet.proto() as u8)
        && multicast::admit::<false>(frame, vni);
    is_admitted.then(|| multicast::send::<true>(frame))
}
