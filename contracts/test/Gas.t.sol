// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Bounds, Config, LeaseId, Outcome, RoundRecord, Settlement, Terms, Work} from "../interfaces/Types.sol";
import {Fixture} from "./Fixture.sol";
import {Vm} from "./Vm.sol";

/// @notice Measures whole transactions: 21,000, the calldata and the call, without any refund. All that comes before
/// is done in `setUp`, so the storage is as cold as on a chain. Each figure may differ from tests/vectors/gas.json by
/// one percent. `make gas` writes that file again.
abstract contract Gas is Fixture {
    uint256 internal constant RECORD_GAS_LIMIT = 300_000;
    // The cap of EIP-7825. The market can pass only 63 parts in 64 of its gas to a library.
    uint256 internal constant MOST_GAS = (2 ** 24 * 63) / 64;
    address internal constant SENDER = address(0x5100);

    LeaseId internal lease;
    bytes internal prepared;

    /// @dev The verifier is a new account, and its hot key sends. That is the most expensive case.
    function setUp() public virtual override {
        super.setUp();
        verifier = admit(makeSigner(300));
        setHotKey(verifier, SENDER, 0);
        jobId = post(smallTerms());
        lease = claim(WORKER, 0);
    }

    function smallTerms() internal view returns (Terms memory terms) {
        terms = defaultTerms();
        terms.stages = 1;
        terms.replicas = 1;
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
        return abi.encodeCall(market.closeRound, (record));
    }

    function measureAsVerifier(bytes memory data, string memory name) internal returns (uint256) {
        vm.prank(SENDER);
        return measure(address(market), data, name);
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
    uint256 private constant SPARE_BYTES = 3000;

    /// @dev The tests' chain has no limits on code size. Those of EIP-170 and EIP-3860 must leave room for changes.
    function test_TheCodeFitsOnARealChain() public view {
        string[9] memory artifacts = [
            "contracts/core/Court.sol:Court",
            "contracts/core/Market.sol:Market",
            "contracts/core/StakeVault.sol:StakeVault",
            "contracts/core/VerifierRegistry.sol:VerifierRegistry",
            "contracts/core/libraries/Payroll.sol:Payroll",
            "contracts/core/libraries/Reservations.sol:Reservations",
            "contracts/periphery/MarketLens.sol:MarketLens",
            "contracts/periphery/Pool.sol:Pool",
            "contracts/periphery/PoolFactory.sol:PoolFactory"
        ];
        for (uint256 i = 0; i < artifacts.length; ++i) {
            assertTrue(vm.getDeployedCode(artifacts[i]).length + SPARE_BYTES <= 24_576, artifacts[i]);
            assertTrue(vm.getCode(artifacts[i]).length + SPARE_BYTES <= 49_152, artifacts[i]);
        }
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
        assertTrue(measureAsVerifier(prepared, "first record") <= RECORD_GAS_LIMIT, "within the limit");
    }

    function test_FirstRecordWithADropAndLast() public {
        uint256 used = measureAsVerifier(_withDropAndLast, "first record, with a drop and last");
        assertTrue(used <= RECORD_GAS_LIMIT, "within the limit");
    }
}

contract GasOfTheFirstSettlementTest is Gas {
    function setUp() public override {
        super.setUp();
        closeRound(payRecord(lease, 10));
        prepared = abi.encodeCall(market.settle, (jobId, only(Settlement(1, WORKER, 10, Outcome.Passed, 2))));
    }

    function test_FirstSettlement() public {
        measureAsVerifier(prepared, "settlement");
    }
}

contract GasOfALaterRoundTest is Gas {
    bytes private _settlement;

    function setUp() public override {
        super.setUp();
        pay(lease, 10);
        closeRound(payRecord(lease, 10));
        withdraw(WORKER);
        withdraw(COORDINATOR);
        withdraw(verifier);
        prepared = encodeRecord(false);
        _settlement = abi.encodeCall(market.settle, (jobId, only(Settlement(2, WORKER, 10, Outcome.Passed, 3))));
    }

    function test_LaterRecord() public {
        assertTrue(measureAsVerifier(prepared, "later record") <= RECORD_GAS_LIMIT, "within the limit");
    }

    function test_LaterSettlement() public {
        measureAsVerifier(_settlement, "later settlement");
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
        prepared = abi.encodeCall(market.closeRound, (record));
    }

    function test_Acceptance() public {
        assertTrue(measureAsVerifier(prepared, "acceptance") <= RECORD_GAS_LIMIT, "within the limit");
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

/// @notice A job with many slots, and an account of its own in each slot.
abstract contract GasOfAWideJob is Gas {
    uint160 internal constant FIRST_WORKER = 0x20000;

    bytes internal withDrops;

    /// @dev Returns a record with work for each slot. `withDrops` also drops former workers as faulty.
    function prepareRecords(uint16 stages, uint16 replicas, uint16 drops) internal returns (RoundRecord memory record) {
        Config memory config = defaultConfig();
        config.bounds = Bounds(stages, stages * replicas, 1000, DURATION, 0, PRICE, STAKE);
        deployAndJoin(config);
        setHotKey(verifier, SENDER, 0);
        Terms memory terms = smallTerms();
        terms.stages = stages;
        terms.replicas = replicas;
        terms.stake = MIN_STAKE;
        jobId = post(terms);
        LeaseId[] memory departed = _claimAndMoveOn(post(terms), drops);

        record = _staffAllSlots(stages * replicas);
        record.dropped = record.faulty = departed;
        withDrops = abi.encodeCall(market.closeRound, (record));
        record.dropped = record.faulty = new LeaseId[](0);
    }

    /// @dev A drop costs the most if it has to reserve the stake again, and to lower the limit of a hot key.
    function _claimAndMoveOn(bytes32 otherJob, uint16 count) private returns (LeaseId[] memory leases) {
        leases = new LeaseId[](count);
        uint160 firstWorker = 0x30000;
        for (uint16 slot = 0; slot < count; ++slot) {
            join(address(firstWorker + slot));
            setHotKey(address(firstWorker + slot), HOT_KEY, STAKE);
            leases[slot] = claim(address(firstWorker + slot), slot);
        }
        wait(MIN_HOLD);
        for (uint16 slot = 0; slot < count; ++slot) leaveSlot(address(firstWorker + slot), leases[slot]);
        wait(SLASHABLE);
        for (uint16 slot = 0; slot < count; ++slot) {
            vm.prank(address(firstWorker + slot));
            market.claimSlot(otherJob, slot, address(firstWorker + slot));
        }
    }

    function _staffAllSlots(uint16 slots) private returns (RoundRecord memory record) {
        record = emptyRecord();
        record.work = new Work[](slots);
        record.roster = new LeaseId[](slots);
        record.cursors = new uint32[](slots);
        for (uint16 slot = 0; slot < slots; ++slot) {
            join(address(FIRST_WORKER + slot));
            record.roster[slot] = claim(address(FIRST_WORKER + slot), slot);
            record.work[slot] = Work(slot, record.roster[slot].lease, 10, keccak256("update"));
        }
    }
}

/// @notice The widest job of a network: `MAX_JOB_SLOTS` in sentinel_market/network/chain/deployer.py.
contract GasOfTheWidestJobTest is GasOfAWideJob {
    uint16 private constant DROPS = 12; // `max_drops` in verifier/rounds/decision.py

    function setUp() public override {
        super.setUp();
        RoundRecord memory record = prepareRecords(128, 2, DROPS);
        prepared = abi.encodeCall(market.closeRound, (record));
    }

    function test_ARecordWithWorkForEachSlotFits() public {
        assertTrue(measureAsVerifier(prepared, "widest record") <= MOST_GAS, "within the cap");
    }

    function test_ARecordWithTheMostDropsFitsToo() public {
        assertTrue(measureAsVerifier(withDrops, "widest record with drops") <= MOST_GAS, "within the cap");
    }

    function test_TheJobIsReadInOneCall() public view {
        lens.getJob{gas: MOST_GAS}(jobId);
        lens.getChanges{gas: MOST_GAS}(jobId, new uint16[](128), 0);
    }
}

/// @notice A large run: 8 pipelines of 22 stages.
contract GasOfALargeRunTest is GasOfAWideJob {
    function setUp() public override {
        super.setUp();
        RoundRecord memory record = prepareRecords(22, 8, 0);
        prepared = abi.encodeCall(market.closeRound, (record));
    }

    function test_ARecordOf176Workers() public {
        measureAsVerifier(prepared, "record of 176 workers");
    }
}

/// @notice The widest job in which verifier/rounds/decision.py lets one record drop a lease of each slot.
contract GasOfDroppingEverySlotTest is GasOfAWideJob {
    function setUp() public override {
        super.setUp();
        prepareRecords(31, 3, 93);
    }

    function test_ARecordWithADropForEachSlotFits() public {
        assertTrue(measureAsVerifier(withDrops, "record of 93 slots with 93 drops") <= MOST_GAS, "within the cap");
    }
}

contract GasOfABatchOfSettlementsTest is GasOfAWideJob {
    uint16 private constant BATCH = 64; // `_MAX_SETTLEMENTS` in verifier/audits/settlements.py

    /// @dev A pass costs the most, because it also writes the worker's balance.
    function setUp() public override {
        super.setUp();
        closeRound(prepareRecords(BATCH / 2, 2, 0));
        Settlement[] memory settlements = new Settlement[](BATCH);
        for (uint16 i = 0; i < BATCH; ++i) {
            settlements[i] = Settlement(1 + i, address(FIRST_WORKER + i), 10, Outcome.Passed, 2);
        }
        prepared = abi.encodeCall(market.settle, (jobId, settlements));
    }

    function test_TheLargestBatchFits() public {
        assertTrue(measureAsVerifier(prepared, "64 settlements") <= MOST_GAS, "within the cap");
    }
}
