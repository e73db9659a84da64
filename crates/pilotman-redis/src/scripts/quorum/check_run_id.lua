-- Returns {-1} if the prefix of the membership record (see check_membership.lua) is not for this run of the server. A
-- server that restarts from a snapshot still has its old record. See ../check_server.lua for ARGV.run_id.
if ARGV.run_id and not string.find(ARGV[1], '|' .. ARGV.run_id .. '|', 1, true) then return {-1} end
