// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Config} from "../libraries/Config.sol";
import {Bounds, Terms} from "../libraries/JobTerms.sol";
import {LeaseId, RoundRecord, Work} from "../libraries/RoundRecords.sol";
import {Outcome, Settlement} from "../libraries/Samples.sol";
import {Fixture} from "./Fixture.sol";
import {Vm} from "./Vm.sol";

/// @notice Measures whole transactions: 21,000, the calldata and the call, without any refund. All that comes before
/// is done in `setUp`, so the storage is as cold as on a chain. Each figure may differ from tests/vectors/gas.json by
/// one percent. `make gas` writes that file again.
abstract contract Gas is Fixture {
    uint256 internal constant RECORD_GAS_LIMIT = 300_000;

    LeaseId internal lease;
    bytes internal prepared;

    /// @dev The verifiers are new accounts with hot keys, and all three must sign. That is the most expensive case.
    function setUp() public virtual override {
        super.setUp();
        verifiers = admit(makeSigners(300, 3));
        jobId = post(smallTerms());
        lease = claim(WORKER, 0);
        address[] memory hotKeys = makeSigners(400, 3);
        for (uint256 i = 0; i < 3; ++i) {
            setHotKey(verifiers[i], hotKeys[i], 0);
            privateKeys[verifiers[i]] = privateKeys[hotKeys[i]];
        }
    }

    function smallTerms() internal view returns (Terms memory terms) {
        terms = defaultTerms();
        terms.stages = 1;
        terms.replicas = 1;
        terms.threshold = 3;
        terms.startFee = 400;
        terms.storageFee = 777;
    }

    function encodeRecord(bool last) internal view returns (bytes memory) {
        RoundRecord memory record = payRecord(lease, last ? 1 : 10);
        record.roster = new LeaseId[](1);
        record.roster[0] = lease;
        record.cursors = new uint32[](1);
        record.cursors[0] = 10;
        record.last = last;
        if (last) record.dropped = record.faulty = record.roster;
        bytes[] memory signatures = signRecord(record);
        signatures[1] = sign(verifiers[1], market.recordDigest(record));
        return abi.encodeCall(market.closeRound, (record, signatures));
    }

    function measure(address target, bytes memory data, string memory name) internal returns (uint256 used) {
        (bool succeeded, ) = target.call(data);
        Vm.CallGas memory cost = vm.lastCallGas();
        assertTrue(succeeded, name);
        used = 21_000 + cost.used;
        for (uint256 i = 0; i < data.length; ++i) used += data[i] == 0 ? 4 : 16;
        vm.snapshotValue("transactions", name, used);
        uint256 known = vm.parseJsonUint(vm.readFile("tests/vectors/gas.json"), string.concat("$['", name, "']"));
        if (100 * (used > known ? used - known : known - used) > known) revert NotEqual(name, used, known);
    }
}

contract GasOfJobsTest is Gas {
    /// @dev The tests' chain has no limits on code size. These are the limits of EIP-170 and EIP-3860.
    function test_TheCodeFitsOnARealChain() public view {
        assertTrue(address(market).code.length <= 24_576, "the market's code");
        assertTrue(vm.getDeployedCode("contracts/Pools.sol:Pools").length <= 24_576, "the code of the pools");
        uint256 arguments = abi.encode(defaultConfig()).length;
        assertTrue(vm.getCode("contracts/Court.sol:Court").length + arguments <= 49_152, "the code of the deployment");
    }

    function test_PostJob() public {
        vm.prank(SUBMITTER);
        measure(address(market), abi.encodeCall(market.postJob, (smallTerms(), "salt")), "post a job");
    }
}

contract GasOfAClaimTest is Gas {
    function setUp() public override {
        super.setUp();
        jobId = post(smallTerms());
    }

    function test_Claim() public {
        vm.prank(RIVAL);
        measure(address(market), abi.encodeCall(market.claimSlot, (jobId, 0, RIVAL)), "claim a slot");
    }
}

contract GasOfTheFirstRecordTest is Gas {
    bytes private _withDropAndLast;

    function setUp() public override {
        super.setUp();
        prepared = encodeRecord(false);
        _withDropAndLast = encodeRecord(true);
    }

    function test_FirstRecord() public {
        assertTrue(measure(address(market), prepared, "first record") <= RECORD_GAS_LIMIT, "within the limit");
    }

    function test_FirstRecordWithADropAndLast() public {
        uint256 used = measure(address(market), _withDropAndLast, "first record, with a drop and last");
        assertTrue(used <= RECORD_GAS_LIMIT, "within the limit");
    }
}

contract GasOfALaterRecordTest is Gas {
    function setUp() public override {
        super.setUp();
        (bool succeeded, ) = address(market).call(encodeRecord(false));
        assertTrue(succeeded, "first record");
        withdraw(WORKER);
        withdraw(COORDINATOR);
        for (uint256 i = 0; i < 3; ++i) withdraw(verifiers[i]);
        prepared = encodeRecord(false);
    }

    function test_LaterRecord() public {
        assertTrue(measure(address(market), prepared, "later record") <= RECORD_GAS_LIMIT, "within the limit");
    }
}

contract GasOfTheAcceptanceTest is Gas {
    function setUp() public override {
        super.setUp();
        jobId = offer(smallTerms());
        RoundRecord memory record = emptyRecord();
        record.checkpoint = 0;
        record.roster = new LeaseId[](1);
        record.cursors = new uint32[](1);
        prepared = abi.encodeCall(market.closeRound, (record, signByAll(verifiers, market.recordDigest(record))));
    }

    function test_Acceptance() public {
        assertTrue(measure(address(market), prepared, "acceptance") <= RECORD_GAS_LIMIT, "within the limit");
    }
}

contract GasOfEndingsTest is Gas {
    function setUp() public override {
        super.setUp();
        wait(MIN_HOLD);
        prepared = encodeSlash(lease);
    }

    function test_Slash() public {
        measure(address(court), prepared, "slash");
    }

    function test_Leave() public {
        vm.prank(WORKER);
        measure(address(market), abi.encodeCall(market.leaveSlot, (jobId, lease)), "leave a slot");
    }

    function test_Unbond() public {
        vm.prank(WORKER);
        measure(address(vault), abi.encodeCall(vault.unbond, (WORKER, 1)), "unbond");
    }
}

contract GasOfASwarmTest is Gas {
    bytes private _settlement;

    function setUp() public override {
        super.setUp();
        Terms memory terms = smallTerms();
        terms.replicas = 2;
        jobId = post(terms);
        lease = claim(WORKER, 0);
        (bool succeeded, ) = address(market).call(encodeRecord(false));
        assertTrue(succeeded, "first record");
        prepared = encodeRecord(false);
        Settlement memory settlement = makeSettlement(1, Outcome.Passed);
        bytes[] memory signatures = signByAll(verifiers, market.settlementDigest(settlement));
        _settlement = abi.encodeCall(market.settle, (settlement, signatures));
    }

    function test_RecordWithANewSample() public {
        measure(address(market), prepared, "swarm record");
    }

    function test_Settlement() public {
        measure(address(market), _settlement, "settlement");
    }
}

/// @notice The widest job of a network, with the most stages and verifiers, and an account of its own in each slot.
contract GasOfTheWidestJobTest is Gas {
    uint16 private constant SLOTS = 256; // `MAX_JOB_SLOTS` in sentinel_market/network/chain/deployer.py
    uint16 private constant DROPS = 12; // `max_drops` in verifier/rounds/decision.py
    // The cap of EIP-7825. The market can pass only 63 parts in 64 of its gas to a library.
    uint256 private constant MOST_GAS = (2 ** 24 * 63) / 64;

    bytes private _withDrops;

    /// @dev The next record closes a sample of a former worker for each slot, and opens as many.
    function setUp() public override {
        super.setUp();
        verifiers = makeSigners(500, 7);
        Config memory config = defaultConfig();
        config.bounds = Bounds(128, SLOTS, 1000, DURATION, 0, PRICE, STAKE);
        deployAndJoin(config);
        Terms memory terms = smallTerms();
        terms.stages = 128;
        terms.replicas = SLOTS / 128;
        terms.threshold = 7;
        terms.samplesPerRecord = SLOTS;
        jobId = post(terms);
        LeaseId[] memory departed = _claimAndMoveOn(post(terms));
        RoundRecord memory record = _staffAllSlots(0x10000, 1);
        record.dropped = record.roster;
        (bool succeeded, ) = address(market).call(_encode(record));
        assertTrue(succeeded, "the former workers");

        record = _staffAllSlots(0x20000, 10);
        prepared = _encode(record);
        record.dropped = record.faulty = departed;
        _withDrops = _encode(record);
    }

    function test_ARecordWithWorkForEachSlotFits() public {
        assertTrue(measure(address(market), prepared, "widest record") <= MOST_GAS, "within the cap");
    }

    function test_ARecordWithTheMostDropsFitsToo() public {
        assertTrue(measure(address(market), _withDrops, "widest record with drops") <= MOST_GAS, "within the cap");
    }

    function test_TheJobIsReadInOneCall() public view {
        market.getJob{gas: MOST_GAS}(jobId);
    }

    /// @dev A drop costs the most if it has to reserve the stake again, and to lower the limit of a hot key.
    function _claimAndMoveOn(bytes32 otherJob) private returns (LeaseId[] memory leases) {
        leases = new LeaseId[](DROPS);
        for (uint16 slot = 0; slot < DROPS; ++slot) {
            address worker = address(uint160(0x30000) + slot);
            join(worker);
            setHotKey(worker, HOT_KEY, STAKE);
            leases[slot] = claim(worker, slot);
            wait(MIN_HOLD);
            leaveSlot(worker, leases[slot]);
            wait(SLASHABLE);
            vm.prank(worker);
            market.claimSlot(otherJob, slot, worker);
        }
    }

    function _staffAllSlots(uint160 firstWorker, uint32 steps) private returns (RoundRecord memory record) {
        record = emptyRecord();
        record.work = new Work[](SLOTS);
        record.roster = new LeaseId[](SLOTS);
        record.cursors = new uint32[](SLOTS);
        for (uint16 slot = 0; slot < SLOTS; ++slot) {
            join(address(firstWorker + slot));
            record.roster[slot] = claim(address(firstWorker + slot), slot);
            record.work[slot] = Work(slot, record.roster[slot].lease, steps, keccak256("update"));
        }
    }

    function _encode(RoundRecord memory record) private view returns (bytes memory) {
        return abi.encodeCall(market.closeRound, (record, signByAll(verifiers, market.recordDigest(record))));
    }
}
