<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>netd</short>
  <description>Traffic between the nodes of a netd cluster: managers, gossip and the tunnel, plain or encrypted.</description>
  <port protocol="tcp" port="2377"/>
  <port protocol="tcp" port="7946"/>
  <port protocol="udp" port="7946"/>
  <port protocol="udp" port="4789"/>
  <port protocol="udp" port="7947"/>
</service>
