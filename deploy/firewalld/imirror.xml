<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>imirror</short>
  <description>A LAN cache for Linux packages. Clients use HTTP over TCP, and other nodes use QUIC over UDP. Nodes discover each other with multicast DNS.</description>
  <port protocol="tcp" port="3142"/>
  <port protocol="udp" port="3142"/>
  <include service="mdns"/>
</service>
