-- wrk script: puts 256-byte values to 10,000 keys through the JSON gateway. Requests are built before the run. Prints
-- one result line: requests per second, failed requests and p99 latency in ms.
local KEYS, VALUE_BYTES = 10000, 256
local ALPHABET = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"

local function base64(text)
  local out = {}
  for offset = 1, #text, 3 do
    local a, b, c = text:byte(offset, offset + 2)
    local bits = a * 65536 + (b or 0) * 256 + (c or 0)
    for digit = 3, 0, -1 do
      local index = math.floor(bits / 64 ^ digit) % 64 + 1
      out[#out + 1] = ALPHABET:sub(index, index)
    end
    if not b then out[#out - 1] = "=" end
    if not c then out[#out] = "=" end
  end
  return table.concat(out)
end

local requests, cursor = {}, 0

function init()
  local headers = { ["Content-Type"] = "application/json" }
  local value = base64(("v"):rep(VALUE_BYTES))
  for key = 1, KEYS do
    local body = ('{"key":"%s","value":"%s"}'):format(base64(("key-%08d"):format(key)), value)
    requests[key] = wrk.format("POST", "/v3/kv/put", headers, body)
  end
end

function request()
  cursor = cursor % KEYS + 1
  return requests[cursor]
end

function done(summary, latency)
  local errors = summary.errors
  local failed = errors.connect + errors.read + errors.write + errors.status + errors.timeout
  print(("result %.0f %d %.1f"):format(
    summary.requests / summary.duration * 1e6, failed, latency:percentile(99) / 1000))
end
